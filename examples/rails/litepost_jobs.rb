# An Active Job adapter and its worker. Copy this file to config/litepost_jobs.rb; docs/write-events/rails.md has the setup.
module Litepost
  class Permanent < StandardError; end   # The job becomes a dead letter at once.
  class Unavailable < StandardError; end # All jobs pause, and use no attempts.

  class Adapter
    SQL = "INSERT INTO litepost_outbox (topic, type, payload, deliver_after) VALUES ($1, $2, $3, $4)"

    # A job that is enqueued after the commit can be lost. Rails 7.2 asks the adapter, and later versions the job.
    module InTransaction
      def enqueue_after_transaction_commit = false
    end

    def initialize = ActiveSupport.on_load(:active_job) { singleton_class.prepend(InTransaction) }
    def enqueue_after_transaction_commit? = false
    def stopping? = false
    def enqueue(job) = enqueue_at(job, nil)

    def enqueue_at(job, time)
      row = ["jobs.#{job.queue_name}", job.class.name, JSON.generate(job.serialize), time && (time.to_f * 1000).ceil]
      ActiveRecord::Base.connection_pool.with_connection { |db| db.exec_query(SQL, "Litepost", row, prepare: true) }
    end
  end

  class Worker
    CONNECT_ERRORS = %w[Errno::ECONNREFUSED Errno::EHOSTUNREACH Errno::ENETUNREACH SocketError Net::OpenTimeout].freeze

    def run
      # Only this class may use the relay's pipes. What the application prints goes to the relay's log.
      requests, replies = $stdin.dup, $stdout.dup
      $stdin.reopen(File::NULL)
      $stdout.reopen($stderr)
      $stdout.sync = replies.sync = true
      requests.gets
      require_relative "environment"
      %w[INT TERM].each { |signal| trap(signal) {} } # The relay lets a running job finish.
      ActiveSupport::Notifications.subscribe("retry_stopped.active_job") { |*, details| @exhausted = details[:error] }
      replies.puts JSON.generate(ready: { protocol: 1 })
      calls = read(requests)
      while (call = calls.pop)
        outcome = perform(call["events"].first)
        @busy = false
        replies.puts JSON.generate(batch: call["batch"], outcomes: [outcome])
      end
    end

    private

    def read(requests)
      calls = Queue.new
      Thread.new do
        requests.each_line do |line|
          @busy = true
          calls << JSON.parse(line.force_encoding("UTF-8"), max_nesting: false)
        end
        exit!(1) if @busy # The relay has crashed, and the next one repeats the job.
        calls.close
      end
      calls
    end

    def perform(event)
      defaults = { "job_class" => event["type"], "job_id" => event["id"], "arguments" => [],
                   "queue_name" => event["topic"].delete_prefix("jobs."), "exception_executions" => {} }
      ActiveJob::Base.execute(defaults.merge(event["payload"]))
      { ok: true }
    rescue Unavailable => error
      { unavailable: text(error.message) }
    rescue StandardError, ScriptError, SystemStackError, NoMemoryError => error
      permanent = error.is_a?(Permanent) || error.equal?(@exhausted)
      { rejected: text("#{error.class}: #{error.message}"), traceback: text(error.full_message(highlight: false)),
        permanent: permanent, code: !permanent && connect_failed?(error) ? "connect_failed" : error.class.name }
    end

    def connect_failed?(error)
      return false unless error

      error.class.ancestors.map(&:name).intersect?(CONNECT_ERRORS) || connect_failed?(error.cause) ||
        (error.class.name == "PG::ConnectionBad" && error.message.match?(/\A(connection to server|could not translate)/))
    end

    def text(value) = value.dup.force_encoding("UTF-8").scrub[0, 7990]
  end
end
