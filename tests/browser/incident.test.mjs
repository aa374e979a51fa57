// An incident in a real Chromium, through a reverse proxy: from the overview to a repaired key.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { request } from "node:http";
import { createServer } from "node:https";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { launch, shop, until } from "./shop.mjs";

const TOKEN = "0123456789abcdef0123";
const PREFIX = "/ops/outbox";

let place;
let browser;
let proxy;
let page;
const errors = [];

/** Terminates TLS, strips the prefix and replaces Host. It adds no X-Forwarded header. */
async function startProxy() {
  const [key, cert] = ["key.pem", "cert.pem"].map((name) => join(place.folder, name));
  const subject = ["-subj", "/CN=localhost", "-keyout", key, "-out", cert];
  execFileSync("openssl", ["req", "-x509", "-newkey", "rsa:2048", "-nodes", ...subject], { stdio: "ignore" });
  const server = createServer({ key: readFileSync(key), cert: readFileSync(cert) }, (incoming, outgoing) => {
    if (!incoming.url.startsWith(`${PREFIX}/`)) return outgoing.writeHead(404).end();
    const headers = { ...incoming.headers, host: "relay.internal" };
    const upstream = request(place.base + incoming.url.slice(PREFIX.length), { method: incoming.method, headers });
    upstream.on("response", (response) => response.pipe(outgoing.writeHead(response.statusCode, response.headers)));
    upstream.on("error", () => outgoing.destroy());
    incoming.pipe(upstream);
  });
  await new Promise((listening) => server.listen(0, "127.0.0.1", listening));
  return server;
}

const overview = () => page.goto(`https://127.0.0.1:${proxy.address().port}${PREFIX}/`);

before(async () => {
  place = await shop(TOKEN);
  proxy = await startProxy();
  browser = await launch();
  const context = await browser.newContext({
    ignoreHTTPSErrors: true,
    httpCredentials: { username: "ada", password: TOKEN },
  });
  page = await context.newPage();
  page.on("response", (response) => response.status() > 401 && errors.push(`${response.status()} ${response.url()}`));
  page.on("pageerror", (error) => errors.push(String(error)));
});
after(async () => {
  await browser?.close();
  proxy?.close();
  proxy?.closeAllConnections();
  await place?.stop();
});

test("an operator goes from the overview to a repaired key", async () => {
  await overview();
  const state = page.locator('tr[data-destination="shop.billing"] .state');
  assert.equal(await state.getAttribute("class"), "state warn");
  const problem = page.getByRole("listitem").filter({ hasText: "shop.billing: the destination has 2 blocked keys" });
  assert.match(await problem.innerText(), /vat_id is not valid/);
  await problem.getByRole("link", { name: "View blocked keys" }).click();

  const row = page.getByRole("row", { name: /customer-17/ });
  assert.match(await row.innerText(), /2 events.*InvoiceIssued.*vat_id is not valid.*attempt 1 of 10\s+in \d+/s);
  place.billing.rejects = false;
  await row.getByRole("button", { name: "Retry now" }).click();
  await page.getByRole("heading", { name: "1 blocked key", exact: true }).waitFor();
  assert.deepEqual(place.billing.accepted, [1, 3]);
  assert.equal(place.sql("shop.db", "SELECT actor FROM litepost_audit WHERE action = 'retry'"), "ada");

  await page.getByRole("button", { name: "Retry all of shop.billing now" }).click();
  await page.getByRole("heading", { name: "0 blocked keys" }).waitFor();
  await page.getByRole("link", { name: "Overview" }).click();
  await state.getByText("delivering", { exact: true }).waitFor();
  assert.deepEqual(place.billing.accepted, [1, 3, 2]);
  assert.deepEqual(errors, []);
});

test("one group of dead letters is replayed and the other stays", async () => {
  await overview();
  assert.equal(await page.locator('tr[data-destination="shop.stock"] .state').innerText(), "needs attention");
  await page.getByRole("link", { name: "View dead letters" }).click();
  place.sql("stock.db", "DELETE FROM stock WHERE item = 'tea'");
  await page
    .getByRole("row", { name: /UNIQUE/ })
    .getByRole("button", { name: "Replay group…" })
    .click();
  await page.getByText("This will replay 1 dead letter.").waitFor();
  await page.getByRole("button", { name: "Confirm" }).click();
  await page.getByText("Replayed 1 dead letter.").waitFor();
  await until("the replay arrives", () => place.sql("stock.db", "SELECT n FROM stock WHERE item = 'tea'") === "5");
  assert.equal(place.sql("shop.db", "SELECT count(*) FROM litepost_dead WHERE replayed_at IS NULL"), "3");
  assert.deepEqual(errors, []);
});

test("the charts show what the relay delivered", async () => {
  await overview();
  await page.getByRole("figure", { name: /Throughput.*peak \d+\.\d/ }).waitFor();
  await page.getByRole("figure", { name: /Backlog.*peak [1-9]/ }).waitFor();
  await page.getByRole("figure", { name: /Mean latency.*peak \d/ }).waitFor();
});
