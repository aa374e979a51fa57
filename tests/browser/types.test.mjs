// A queue's jobs by name in a real Chromium.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { binary, launch, startRelay, until } from "./shop.mjs";

/** The status and the milliseconds of each job's answer. Another job never gets one. */
const ANSWERS = { send_receipt: [200, 40], resize_image: [200, 350], sync_crm: [422, 120], charge_card: [413, 80] };

const folder = mkdtempSync(join(tmpdir(), "litepost-browser-"));
const receiver = createServer(async (request, response) => {
  const { type } = JSON.parse(Buffer.concat(await request.toArray()));
  if (!ANSWERS[type]) return;
  const [status, delay] = ANSWERS[type];
  await setTimeout(delay);
  response.writeHead(status).end(status === 422 ? "the CRM's token has expired" : "");
});
let server;
let browser;
let page;

function enqueue(count, type, key = "NULL", due = "NULL") {
  const insert = `INSERT INTO litepost_outbox (topic, type, key, deliver_after, payload)
    SELECT 'jobs', '${type}', ${key}, ${due}, '{}' FROM generate_series(1, ${count})`;
  execFileSync("sqlite3", ["-cmd", ".timeout 10000", join(folder, "shop.db"), insert]);
}

const row = (type) => page.locator("#types").getByRole("row", { name: type });

before(async () => {
  await once(receiver.listen(0, "127.0.0.1"), "listening");
  const config = `[app.shop]
database = "shop.db"
retain = "1h"
[app.shop.sink.jobs]
type = "webhook"
ordering = "keyed"
timeout = "5m"
retry = { first = "100d", cap = "100d" }
connection = { url = "http://127.0.0.1:${receiver.address().port}/", allow_private_addresses = true }`;
  writeFileSync(join(folder, "litepost.toml"), config);
  execFileSync(binary, ["migrate"], { cwd: folder });
  server = await startRelay(folder);
  browser = await launch();
  page = await browser.newPage({ viewport: { width: 1100, height: 780 } });
});
after(async () => {
  await browser?.close();
  if (server?.relay.kill("SIGKILL")) await once(server.relay, "exit");
  receiver.close();
  receiver.closeAllConnections();
  rmSync(folder, { recursive: true, force: true });
});

test("an operator finds the failing and the dead jobs by their names", async () => {
  enqueue(48, "send_receipt");
  enqueue(6, "resize_image");
  enqueue(17, "sync_crm");
  enqueue(3, "charge_card");
  enqueue(240, "send_reminder", "NULL", "unixepoch() + 86400");
  enqueue(9, "export_orders", "'shop-' || (value % 2)");
  await until("only the exports run", async () => {
    const [status] = (await (await fetch(`${server.base}/api/status`)).json()).files[0].destinations;
    return status?.delivered === 54 && status.blocked_keys === 17 && status.dead === 3 && status.scheduled === 240;
  });

  await page.goto(server.base);
  assert.match(await page.locator("#attention").innerText(), /17 failing events\s+Types: sync_crm \(17\)/);

  await page.getByRole("link", { name: "shop.jobs", exact: true }).click();
  assert.match(await row("sync_crm").innerText(), /^sync_crm\s+0\s+0\s+17\s+0\s+0\s+[\d.]+ m?s$/);
  assert.match(await row("export_orders").innerText(), /^export_orders\s+9\s+0\s+0\s+0\s+2\s+-$/);
  if (process.env.LITEPOST_SCREENSHOTS)
    await page.screenshot({ path: join(process.env.LITEPOST_SCREENSHOTS, "dashboard-jobs.png") });

  await page.setViewportSize({ width: 360, height: 740 });
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360);
  await row("charge_card").getByRole("link", { name: "3", exact: true }).click();
  assert.equal(await page.getByLabel("Type", { exact: true }).inputValue(), "charge_card");
  await page.getByRole("heading", { name: "3 dead letters" }).waitFor();
});
