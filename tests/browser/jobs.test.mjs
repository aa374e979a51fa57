// Running calls and recurring events in a real Chromium, with two relays.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { hostname, tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { binary, launch, startRelay, until } from "./shop.mjs";

const folder = mkdtempSync(join(tmpdir(), "litepost-browser-"));
const litepost = (...args) => execFileSync(binary, args, { cwd: folder, encoding: "utf8" });
/** The requests so far. Each stays open until the test answers it. */
const calls = [];
const receiver = createServer(async (request, response) => {
  calls.push({ event: JSON.parse(Buffer.concat(await request.toArray())), response });
});
const relays = [];
let browser;
let page;

function configure(more = "") {
  const config = `[app.shop]
database = "shop.db"
retain = "1h"
lease = "60s"
[app.shop.sink.exports]
type = "webhook"
timeout = "5m"
connection = { url = "http://127.0.0.1:${receiver.address().port}/", allow_private_addresses = true }
${more}`;
  writeFileSync(join(folder, "litepost.toml"), config);
}

const open = (path, relay = 0) => page.goto(relays[relay].base + path);
const api = async (path, body) => {
  const post = body && { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body) };
  return (await fetch(`${relays[0].base}/api/${path}`, post)).json();
};

before(async () => {
  await once(receiver.listen(0, "127.0.0.1"), "listening");
  configure();
  litepost("migrate");
  relays.push(await startRelay(folder));
  browser = await launch();
  page = await browser.newPage({ viewport: { width: 1200, height: 640 } });
});
after(async () => {
  await browser?.close();
  await Promise.all(relays.map(({ relay }) => relay.kill("SIGKILL") && once(relay, "exit")));
  receiver.close();
  receiver.closeAllConnections();
  rmSync(folder, { recursive: true, force: true });
});

test("a relay lists its running calls, and names the relay that has the others", async () => {
  for (const key of ["acme", "globex", "acme"])
    litepost("enqueue", "--topic", "jobs", "--key", key, "--type", "ExportOrders", "--payload", "{}");
  await until("two exports run", () => calls.length === 2);
  relays.push(await startRelay(folder));
  const holder = `process ${relays[0].relay.pid} on ${hostname()}`;
  const count = () => page.locator('td[data-label="Running"]').innerText();
  await open("/", 1);
  assert.match(await count(), /^0\+\s+partial/);
  await open("/destinations/0/shop.exports", 1);
  assert.match(await page.locator("#running").innerText(), new RegExp(`not listed.\\s+${holder}`));

  await open("/");
  assert.equal(await count(), "2");
  await open("/events");
  assert.deepEqual(await page.locator("td .state").allInnerTexts(), ["pending", "running", "running"]);
  await open("/events/0/1");
  assert.equal(await page.locator("td .state").innerText(), "running");
  await open("/destinations/0/shop.exports");
  const section = page.locator("#running");
  assert.match(
    await section.innerText(),
    /2 calls.*wait for running calls.*1\s+ExportOrders\s+acme\s+1.*2\s+ExportOrders\s+globex/s,
  );
  if (process.env.LITEPOST_SCREENSHOTS)
    await page.screenshot({ path: join(process.env.LITEPOST_SCREENSHOTS, "dashboard-running.png") });

  for (const { response } of calls) response.end();
  await section.getByRole("link", { name: "3", exact: true }).waitFor();
  await until(
    "only the third export runs",
    async () => (await api("running")).running.map((call) => call.seq).join() === "3",
  );
  const refused = await api("destinations/retry", { destination: "shop.exports", wait_ms: 0 });
  assert.match(JSON.stringify(refused), new RegExp(`held by ${holder},`));

  // The lost lease drops the call without an answer.
  await api("destinations/skip", { destination: "shop.exports", seqs: [3], wait_ms: 0, force: true });
  await section.getByText("running 0 calls").waitFor({ timeout: 90_000 });
});

test("a recurring event shows its last run, and runs once more on request", async () => {
  const report = (more) =>
    `[app.shop.recurring.report]\ntopic = "jobs"\ntype = "Report"\npayload = { token = "s3cret" }\n${more}`;
  const reload = (more) => {
    configure(report(more));
    litepost("reload");
  };
  const reports = () => calls.filter((call) => call.event.type === "Report");
  const row = page.getByRole("row", { name: /shop.report/ });
  reload('cron = "* * * * * *"\nwait_for = "exports"');
  await until("the report runs", () => reports().length === 1);
  await open("/scheduled");
  await row.getByText("for event 4 at shop.exports").waitFor();

  reload('cron = "0 0 29 2 *"\nenabled = false');
  reports()[0].response.writeHead(413).end();
  await row.getByText("dead letter").waitFor();
  await row.getByText("disabled").waitFor();
  assert.match(JSON.stringify(await api("recurring/run", { name: "report" })), /is disabled/);
  assert.match(JSON.stringify(await api("recurring/run", { name: "other" })), /there is no recurring event/);

  reload('cron = "0 0 29 2 *"');
  const { recurring } = JSON.parse(litepost("status", "--json"));
  await row.getByRole("button", { name: "Run now…" }).click();
  await page.getByRole("heading", { name: "Preview" }).waitFor();
  assert.doesNotMatch(await page.content(), /s3cret/);
  const sent = page.waitForRequest((request) => request.method() === "POST");
  await page.getByRole("button", { name: "Confirm" }).click();
  const confirmation = await sent;
  assert.ok((await page.request.fetch(confirmation)).ok(), "a browser may send a confirmation again");
  await page.getByRole("link", { name: "View the event" }).click();
  await page.getByRole("heading", { name: "Event 5" }).waitFor();
  await until("it runs again", () => reports().length === 2);
  assert.deepEqual([reports()[1].event.key, reports()[1].event.payload], ["report", { token: "s3cret" }]);
  assert.deepEqual(await api("recurring"), { recurring });
  assert.deepEqual(JSON.stringify(await api("audit")).match(/run recurring|s3cret/g), ["run recurring"]);
});
