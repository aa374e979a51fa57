const assert = require("node:assert/strict");
const { test } = require("node:test");
const { application, block, blocks, checkJobObjects, deliveredKeys } = require("./recipes.js");

const DATABASE = "storage/development.sqlite3";

const FILES = {
  "bin/rails": `#!/usr/bin/env ruby
    APP_PATH = File.expand_path("../config/application", __dir__)
    require "logger"
    require "pathname"
    require "rails/commands"`,
  Rakefile: 'require_relative "config/application"\nRails.application.load_tasks',
  "config.ru": "",
  "config/environment.rb": 'require_relative "application"\nRails.application.initialize!',
  "config/database.yml": `development: { adapter: sqlite3, database: ${DATABASE}, timeout: 5000 }
test: { adapter: sqlite3, database: test.db, timeout: 5000 }`,
  "app/models/application_record.rb": "class ApplicationRecord < ActiveRecord::Base; self.abstract_class = true; end",
  "db/migrate/20250101000000_create_orders.rb": `class CreateOrders < ActiveRecord::Migration[6.1]
      def change = create_table(:orders) { |t| t.integer :total, null: false }
    end`,
  "test/order_test.rb": `require "test_helper"
    class OrderTest < ActiveSupport::TestCase
      def keys = Order.connection.select_values("SELECT key FROM litepost_outbox")
      2.times do |n|
        test("sees only its own event #{n}") { assert_equal [Order.create!(total: 1).id.to_s], keys }
      end
      test "a rollback leaves no event" do
        Order.transaction { Order.create!(total: 1); raise ActiveRecord::Rollback }
        assert_empty keys
      end
      test "the triggers are installed" do
        assert_raises(ActiveRecord::StatementInvalid) { Outbox.write("", key: 1, type: "", payload: {}) }
      end
    end`,
};

const CHANGE = `class RelaxTotal < ActiveRecord::Migration[6.1]
  def change = change_column_null(:orders, :total, true)
end`;

const TAKES_THE_LOCK = `Order.transaction { Order.count; abort "no lock" if system("sqlite3", "${DATABASE}", "BEGIN IMMEDIATE") }`;

async function lifeCycle(t, format) {
  const app = application(t);
  const rails = (...args) => app.run("ruby", "bin/rails", ...args);
  for (const [name, text] of Object.entries(FILES)) app.write(name, `${text}\n`);
  app.write(
    "config/application.rb",
    `%w[logger rails active_record/railtie rails/test_unit/railtie].each { |name| require name }
    class Shop < Rails::Application
      config.load_defaults 6.1
      config.eager_load = false
      config.active_record.schema_format = :${format}
    end`,
  );
  await app.run("chmod", "+x", "bin/rails");
  await app.shell("rm litepost.toml && mkdir storage");
  // In the page's order, as a reader follows it.
  for (const { language, name, text } of blocks("rails")) {
    if (language === "sh" && name !== "load") await app.shell(text);
    if (name === "adapter") continue;
    if (language === "ruby" && !(format === "sql" && name.endsWith("litepost.rb"))) app.write(name, text);
  }
  assert.match(app.read("events.jsonl"), /"total":4999/);
  if (format === "ruby") assert.doesNotMatch(app.read("db/schema.rb"), /litepost/);

  await rails("runner", `Order.create!(total: 2); ${TAKES_THE_LOCK}`);
  // Rails rebuilds the table for this change, while an event is pending.
  app.write("db/migrate/20260102000000_relax_total.rb", CHANGE);
  await rails("db:migrate");
  checkJobObjects(app.file(DATABASE));
  await rails("runner", "Order.create!(total: nil)");
  assert.deepEqual(await deliveredKeys(app), ["1", "2", "3"]);

  // The first run loads the dump into the test databases; the second parallel run truncates them.
  for (const workers of ["1", "2", "2"]) {
    app.env.PARALLEL_WORKERS = workers;
    assert.match(await rails("test"), /4 runs, \d+ assertions, 0 failures, 0 errors/);
  }

  await app.shell(`rm ${DATABASE}* events.jsonl*`);
  await app.shell(block("rails", "load"));
  checkJobObjects(app.file(DATABASE));
  await rails("runner", "Order.create!(total: 1)");
  assert.deepEqual(await deliveredKeys(app), ["1"]);
}

test("Rails with schema.rb: migrate, change a model, deliver, test and load", (t) => lifeCycle(t, "ruby"));
test("Rails with structure.sql: migrate, change a model, deliver, test and load", (t) => lifeCycle(t, "sql"));
