// A bad deployment with three tenants in a real Chromium.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { after, afterEach, before, test } from "node:test";
import { binary, launch, startRelay, until } from "./shop.mjs";

const TENANTS = ["acme", "globex", "initech"];
const TOMORROW = "(unixepoch() + 86400) * 1000";

const folder = mkdtempSync(join(tmpdir(), "litepost-browser-"));
const errors = [];
let server;
let browser;
let page;

const sql = (tenant, text) =>
  execFileSync("sqlite3", ["-cmd", ".timeout 10000", `tenants/${tenant}.db`, text], {
    cwd: folder,
    encoding: "utf8",
  }).trim();

function enqueue(tenant, type, name, due = "NULL") {
  const values = `'jobs', '${type}', '${tenant}', json_object('name', '${name}'), ${due}`;
  sql(tenant, `INSERT INTO litepost_outbox (topic, type, key, payload, deliver_after) VALUES (${values})`);
}

const calls = () => readFileSync(join(folder, "calls"), "utf8").trim().split("\n");
const press = (name, within = page) => within.getByRole("button", { name, exact: true }).click();
const rowOf = (text) => page.getByRole("row").filter({ hasText: text });
const openDestination = (tenant) => page.goto(`${server.base}/destinations/${tenant}.db/shop.jobs`);

async function listedTenants() {
  const names = await page.locator('td[data-label="Outbox"]').allInnerTexts();
  return names.map((name) => basename(name, ".db"));
}

before(async () => {
  const config = `[app.shop]
database = "tenants/*.db"
retain = "1h"
[app.shop.sink.jobs]
type = "handler"
ordering = "keyed"
timeout = "5m"
retry = { first = "100d", cap = "100d", max_attempts = 2 }
connection = { command = ${JSON.stringify([process.execPath, join(import.meta.dirname, "worker.mjs")])} }`;
  mkdirSync(join(folder, "tenants"));
  for (const [name, text] of Object.entries({ "litepost.toml": config, broken: "", calls: "" }))
    writeFileSync(join(folder, name), text);
  for (const tenant of TENANTS)
    execFileSync(binary, ["migrate", "--database", `tenants/${tenant}.db`], { cwd: folder });

  server = await startRelay(folder);
  browser = await launch();
  page = await browser.newPage({ viewport: { width: 1100, height: 600 } });
  page.on("pageerror", (error) => errors.push(String(error)));
  page.on("response", (response) => /json/.test(response.headers()["content-type"]) && errors.push(response.url()));
});
afterEach(() => assert.deepEqual(errors, []));
after(async () => {
  await browser?.close();
  rmSync(join(folder, "slow"), { force: true });
  if (server?.relay.kill("SIGKILL")) await once(server.relay, "exit");
  rmSync(folder, { recursive: true, force: true, maxRetries: 5 });
});

test("a refresh adds a row, and leaves an open traceback and typed text alone", async () => {
  enqueue("globex", "charge", "g1");
  await page.goto(`${server.base}/blocked`);
  await page.getByText("Traceback").click();
  const traceback = page.locator("details[open] pre");
  await traceback.evaluate((element) => element.scrollTo(0, 100));
  assert.ok((await traceback.boundingBox()).width > 900);

  enqueue("acme", "charge", "a1");
  await page.getByRole("heading", { name: "2 blocked keys" }).waitFor();
  assert.deepEqual(await listedTenants(), ["acme", "globex"]);
  assert.equal(await traceback.evaluate((element) => element.scrollTop), 100);

  await rowOf("g1").getByRole("link", { name: "1", exact: true }).click();
  await page.getByRole("heading", { name: /Event 1.*globex\.db/ }).waitFor();
  assert.match(await page.locator("main").textContent(), /billing\.py", line 79/);

  await openDestination("initech");
  const typed = page.getByLabel("Only this type");
  await typed.fill("char");
  enqueue("initech", "charge", "i1");
  await rowOf("KeyError").waitFor();
  assert.equal(await typed.inputValue(), "char");
});

test("the empty list of blocked keys leads to the dead letters, whose replay returns to its page", async () => {
  await page.goto(`${server.base}/blocked`);
  for (const name of ["a1", "g1", "i1"]) await press("Retry now", rowOf(name));
  await page.getByRole("heading", { name: "0 blocked keys" }).waitFor();
  await page.getByText("3 events were not delivered").waitFor();

  rmSync(join(folder, "broken"));
  await page
    .locator("#dead-letters")
    .getByRole("link", { name: /globex/ })
    .click();
  const origin = page.url();
  await press("Replay group…", rowOf("charge").first());
  assert.match(await page.getByRole("status").first().innerText(), /This will replay 1 dead letter.*globex\.db/);
  await press("Confirm");
  await page.getByText("Replayed 1 dead letter.").waitFor();
  assert.ok(page.url().startsWith(origin), page.url());

  await page.getByRole("navigation").getByRole("link", { name: "Dead letters" }).click();
  await press("Discard all that match…");
  await press("Confirm");
  await page.getByRole("heading", { name: "0 dead letters" }).waitFor();
  assert.match(await page.getByRole("heading", { level: 1 }).innerText(), /acme\.db/);

  const open = (tenant) =>
    sql(tenant, "SELECT count(*) FROM litepost_dead WHERE coalesce(replayed_at, discarded_at) IS NULL");
  assert.deepEqual(TENANTS.map(open), ["0", "0", "1"]);
});

test("a skip of a type takes the due jobs, and offers the scheduled ones", async () => {
  await openDestination("acme");
  await press("Pause…");
  await press("Confirm");
  await page.getByText("Paused delivery.").waitFor();
  for (const name of ["now-1", "now-2"]) enqueue("acme", "remind", name);
  enqueue("acme", "remind", "later", TOMORROW);

  await page.getByLabel("Only this type").fill("remind");
  await press("Skip…");
  await page.getByText("This will skip 2 due events.").waitFor();
  await page.getByRole("button", { name: "Skip the 1 scheduled event instead…" }).waitFor();
  await press("Confirm");
  await page.getByText("Skipped 2 due events.").waitFor();

  await press("Resume the destination…");
  await press("Confirm");
  const skipped = "SELECT group_concat(payload ->> 'name') FROM litepost_dead WHERE type = 'remind'";
  await until("their turn comes", () => sql("acme", skipped).includes("now-2"));
  assert.equal(sql("acme", skipped), "now-1,now-2");
});

test("a scheduled job is found by its name in any tenant, and cancelled", async () => {
  enqueue("initech", "invoice", "monthly", TOMORROW);
  enqueue("initech", "remind", "renewal", TOMORROW);
  await until("it is scheduled", async () => {
    await page.goto(`${server.base}/scheduled`);
    return (await rowOf("renewal").count()) === 1;
  });
  await page.getByLabel("Type").fill("invoice");
  await press("Filter");
  assert.deepEqual(await listedTenants(), ["initech"]);

  await press("Cancel…", rowOf("monthly"));
  await press("Confirm");
  await page.getByText("Cancelled 1 event.").waitFor();
  assert.equal(await page.getByLabel("Type").inputValue(), "invoice");
  assert.equal(await rowOf("monthly").count(), 0);
});

test("beside a long job a pause takes effect, and a skip shows the call that it waits for", async () => {
  writeFileSync(join(folder, "slow"), "");
  enqueue("globex", "export", "long");
  enqueue("globex", "remind", "unwanted");
  enqueue("globex", "invoice", "paused");
  await until("the export runs", () => calls().includes("export long"));

  await openDestination("globex");
  await press("Pause…");
  await press("Confirm");
  await page.getByText("The calls that were running go on.").waitFor();

  await page.getByLabel("Only this type").fill("remind");
  await press("Skip…");
  await press("Confirm");
  await page
    .locator("#waiting")
    .getByRole("row", { name: /export/ })
    .waitFor();
  await page.getByRole("button", { name: /Go on waiting/ }).click();
  await page.getByText(/gives up waiting in 1[45]/).waitFor();

  rmSync(join(folder, "slow"));
  await page.getByText("Skipped 1 due event.").waitFor();
  assert.equal(calls().at(-1), "export long");

  await press("Resume the destination…");
  await press("Confirm");
  await until("the invoice runs", () => calls().includes("invoice paused"));
  assert.deepEqual(calls().slice(-2), ["export long", "invoice paused"]);
});

test("without JavaScript, the page of a waiting action reloads until that is done", async () => {
  writeFileSync(join(folder, "slow"), "");
  enqueue("initech", "export", "plain");
  await until("the export runs", () => calls().includes("export plain"));

  const plain = await browser.newPage({ javaScriptEnabled: false });
  await plain.goto(`${server.base}/destinations/initech.db/shop.jobs`);
  await plain.getByLabel("Only this type").fill("remind");
  await press("Skip…", plain);
  await press("Skip the 1 scheduled event instead…", plain);
  await press("Confirm", plain);
  await plain.getByRole("heading", { name: "Waiting" }).waitFor();

  rmSync(join(folder, "slow"));
  await plain.getByText("Skipped 1 scheduled event.").waitFor();
});

test("a form with a mistake answers with a page that leads back", async () => {
  await openDestination("initech");
  await page.getByLabel("Events (positions)").fill("seven");
  await press("Skip…");
  assert.match(await page.locator("#failure").innerText(), /"seven" is not a whole number/);

  await page.getByRole("link", { name: "Go back" }).click();
  await page.getByRole("heading", { name: /shop\.jobs.*initech\.db/ }).waitFor();
});
