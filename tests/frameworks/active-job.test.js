const assert = require("node:assert/strict");
const { spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const path = require("node:path");
const { test } = require("node:test");
const { server } = require("../../clients/node/test/postgres-server.js");
const { ROOT, application, block } = require("./recipes.js");

const JOB = `class WorkJob < ActiveJob::Base
  retry_on ArgumentError, attempts: 2, wait: 0
  def perform(name, suffix: "")
    puts "a line on stdout", $stdin.read
    File.write("calls", "#{name}#{suffix}\\n", mode: "a")
    case name
    when "exhausted" then raise ArgumentError, "not UTF-8: \\xff"
    when "permanent" then raise Litepost::Permanent
    when "refused" then TCPSocket.new("127.0.0.1", TCPServer.open("127.0.0.1", 0) { |closed| closed.addr[1] })
    when "slow" then sleep
    end
  end
end`;

const ENQUEUE = `ActiveRecord::Base.transaction { WorkJob.perform_later("committed") }
  ActiveRecord::Base.transaction { WorkJob.perform_later("rolled back"); raise ActiveRecord::Rollback }
  WorkJob.set(queue: "mail").perform_later("älone")
  WorkJob.set(wait: 1.day).perform_later("tomorrow")
  %w[exhausted permanent refused].each { |name| WorkJob.perform_later(name) }`;

const RECURRING = `[app.shop.recurring.report]
cron = "* * * * * *"
topic = "jobs.default"
type = "WorkJob"
payload = { arguments = ["recur", { suffix = "ring", _aj_ruby2_keywords = ["suffix"] }] }`;

async function jobs(t, database, outbox) {
  const app = application(t);
  const rails = (code) => app.run("ruby", "-E", "UTF-8", "-r", "./config/environment", "-e", code);
  const rows = async (sql) =>
    JSON.parse(await rails(`puts ActiveRecord::Base.connection.select_rows("${sql}").to_json`));
  const calls = () => (fs.existsSync(app.file("calls")) ? app.read("calls").trimEnd().split("\n").sort() : []);
  // A run does not wait for retries; it exits with status 1.
  const drain = () => app.litepost("run", "--until-idle").catch((error) => assert.equal(error.code, 1, error.message));
  const config = `[app.shop]\ndatabase = "${outbox}"\n${block("rails", "jobs")}`;
  const files = {
    "config.ru": "",
    "config/database.yml": JSON.stringify({ development: database }),
    "config/environment.rb": `%w[logger pathname rails active_record/railtie active_job/railtie].each { require _1 }
      class Shop < Rails::Application
        config.load_defaults 6.1
        config.eager_load = false
      end
      puts "a line while Rails loads" if $0 == "-e" && defined?(Litepost)
      Rails.application.initialize!`,
    "config/environments/development.rb": `Rails.application.configure do\n${block("rails", "adapter")}end`,
    "config/litepost_jobs.rb": fs.readFileSync(path.join(ROOT, "examples/rails/litepost_jobs.rb"), "utf8"),
    "app/jobs/work_job.rb": JOB,
    "litepost.toml": config,
  };
  for (const [name, text] of Object.entries(files)) app.write(name, `${text}\n`);
  assert.ok(files["config/litepost_jobs.rb"].split("\n").length < 100);
  await app.litepost("migrate");

  await rails(ENQUEUE);
  while (calls().filter((name) => name === "exhausted").length < 2) await drain();
  assert.deepEqual([...new Set(calls())], ["committed", "exhausted", "permanent", "refused", "älone"]);
  assert.deepEqual(await rows("SELECT error_code, attempts FROM litepost_dead ORDER BY 1"), [
    ["ArgumentError", 1],
    ["Litepost::Permanent", 1],
  ]);
  assert.deepEqual(await rows("SELECT state, error_code, attempts FROM litepost_blocked ORDER BY 1"), [
    ["backoff", "connect_failed", 0],
    ["scheduled", null, 0],
  ]);

  app.write("litepost.toml", `${config}\n${RECURRING}`);
  while (!calls().includes("recurring")) await drain();

  const [program, ...args] = JSON.parse(config.match(/command = (.*)/)[1]);
  const worker = spawn(program, args, { cwd: app.dir, env: app.env, stdio: ["pipe", "ignore", "ignore"] });
  t.after(() => worker.kill("SIGKILL"));
  const slow = { id: "1", topic: "jobs.default", type: "WorkJob", payload: { arguments: ["slow"] } };
  worker.stdin.end(`{"hello": {}}\n${JSON.stringify({ batch: 1, events: [slow] })}\n`);
  assert.deepEqual(await once(worker, "exit"), [1, null]);
}

const limit = { timeout: 300_000 };
test("Active Job on SQLite", limit, (t) =>
  jobs(t, { adapter: "sqlite3", database: "shop.db", timeout: 60_000 }, "shop.db"),
);
test("Active Job on PostgreSQL", limit, (t) =>
  jobs(t, { adapter: "postgresql", ...server }, `postgres://test@${encodeURIComponent(server.host)}/postgres`),
);
