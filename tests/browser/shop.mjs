// A shop of its own for one test run: outbox, targets, the relay with its admin listener.
import { execFileSync, spawn } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { createInterface } from "node:readline";
import { chromium } from "playwright-core";

export const binary = resolve(process.env.LITEPOST_BIN ?? join(import.meta.dirname, "../../target/debug/litepost"));

const FLAGS = ["--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"];

export const launch = () => chromium.launch({ executablePath: process.env.LITEPOST_CHROMIUM ?? "/usr/bin/chromium", args: FLAGS });

// Long enough that no retry falls into a test; screenshots show a usual value.
const BACKOFF = process.env.LITEPOST_SCREENSHOTS ? "2h" : "100d";

const config = (billingPort) => `
[app.shop]
database = "shop.db"
retain = "1h"
retry = { first = "10ms", cap = "10ms", max_attempts = 2 }

[app.shop.db.stock]
type = "sqlite"
tables = ["stock"]
connection = { path = "stock.db" }

[app.shop.sink.archive]
type = "file"
topics = ["orders", "stock", "visits", "reminders"]
connection = { path = "archive.jsonl" }

[app.shop.sink.webhook]
type = "http"
topics = ["orders"]
connection = { url = "http://127.0.0.1:${billingPort}/orders", allow_private_addresses = true }

[app.shop.sink.billing]
type = "http"
topics = ["invoices"]
retry = { first = "${BACKOFF}", cap = "${BACKOFF}", max_attempts = 10 }
connection = { url = "http://127.0.0.1:${billingPort}/invoices", allow_private_addresses = true }
`;

/** A webhook receiver that rejects invoices while `rejects` is true, and records the numbers of those it accepts. It is
 * always unavailable for orders. */
async function billingService() {
  const billing = { rejects: true, accepted: [] };
  billing.server = createServer(async (request, response) => {
    const body = Buffer.concat(await request.toArray()).toString();
    if (request.url === "/orders") return response.writeHead(503).end("down for maintenance");
    if (billing.rejects) return response.writeHead(422).end("vat_id is not valid");
    billing.accepted.push(Number(/"invoice":\s*(\d+)/.exec(body)[1]));
    return response.end();
  });
  await new Promise((listening) => billing.server.listen(0, "127.0.0.1", listening));
  return billing;
}

/** Starts a relay in `folder`, and waits for its listener. */
export async function startRelay(folder, token = "") {
  const relay = spawn(binary, ["run", "--admin", "127.0.0.1:0"], {
    cwd: folder,
    env: { ...process.env, LOG_LEVEL: "info", LITEPOST_ADMIN_TOKEN: token, LITEPOST_ADMIN_AUTH: "none" },
    stdio: ["ignore", "ignore", "pipe"],
  });
  const base = await new Promise((found, failed) => {
    relay.once("exit", (code) => failed(new Error(`the relay ended with ${code}`)));
    createInterface({ input: relay.stderr }).on("line", (line) => {
      const { address } = JSON.parse(line);
      if (address) found(`http://${address}`);
    });
  });
  return { relay, base };
}

/** Starts it; the answer has `base`, `folder`, `billing`, `litepost(args)`, `sql(file, text)` and `stop()`. */
export async function shop(token = "") {
  const billing = await billingService();
  const folder = mkdtempSync(join(tmpdir(), "litepost-browser-"));
  const litepost = (...args) => execFileSync(binary, args, { cwd: folder, encoding: "utf8" });
  const sql = (file, text) => execFileSync("sqlite3", ["-cmd", ".timeout 10000", join(folder, file), text], { encoding: "utf8" }).trim();
  writeFileSync(join(folder, "litepost.toml"), config(billing.server.address().port));
  sql("stock.db", "CREATE TABLE stock (item TEXT PRIMARY KEY, n INTEGER CHECK (n >= 0))");
  litepost("migrate", "--database", "shop.db");
  const { relay, base } = await startRelay(folder, token);
  const enqueue = (topic, key, type, payload) =>
    litepost("enqueue", "--database", "shop.db", "--topic", topic, "--key", key, "--type", type, "--payload", JSON.stringify(payload));
  for (let n = 1; n <= 6; n += 1) enqueue("orders", `order-${500 + n}`, "OrderPlaced", { order: 500 + n, total: 1200 + n, note: "<b>gift</b>" });
  enqueue("stock", "tea", "sql", { sql: "INSERT INTO stock VALUES (?, ?)", args: ["tea", 20] });
  for (const item of ["cups", "spoons", "plates"]) enqueue("stock", item, "sql", { sql: "INSERT INTO stock VALUES (?, ?)", args: [item, -1] });
  enqueue("stock", "tea", "sql", { sql: "INSERT INTO stock VALUES (?, ?)", args: ["tea", 5] });
  for (const [at, customer] of [17, 42, 17].entries()) enqueue("invoices", `customer-${customer}`, "InvoiceIssued", { invoice: at + 1 });
  enqueue("refunds", "order-501", "RefundRequested", { order: 501 });
  sql("shop.db", "INSERT INTO litepost_outbox (topic, key, payload, deliver_after) VALUES ('reminders', 'order-502', '{}', (unixepoch() + 86400) * 1000)");
  await until("four dead letters", () => sql("shop.db", "SELECT count(*) FROM litepost_dead") === "4");
  await until("two blocked keys", () => sql("shop.db", "SELECT sum(waiting) FROM litepost_blocked WHERE destination = 'shop.billing'") === "3");
  const stop = async () => {
    const ended = new Promise((done) => relay.once("exit", done));
    relay.kill("SIGKILL");
    await ended;
    billing.server.close();
    rmSync(folder, { recursive: true, force: true });
  };
  return { base, folder, billing, litepost, sql, stop };
}

/** Waits until `holds`, at most 30 s. */
export async function until(what, holds) {
  for (let tries = 0; tries < 300; tries += 1) {
    if (await holds()) return;
    await new Promise((done) => setTimeout(done, 100));
  }
  throw new Error(`never happened: ${what}`);
}
