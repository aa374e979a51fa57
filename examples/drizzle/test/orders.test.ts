import assert from "node:assert/strict";
import { beforeEach, test } from "node:test";
import { migrate } from "drizzle-orm/better-sqlite3/migrator";
import { readEvents, reset } from "litepost/testing";
import { openShop, placeOrder } from "../src/orders.js";

const db = openShop(":memory:");
migrate(db, { migrationsFolder: "drizzle" });
beforeEach(() => reset(db.$client));

test("an order has an event", () => {
  const id = placeOrder(db, 4999);
  const events = readEvents(db.$client).map((event) => [event.type, event.key]);
  assert.deepEqual(events, [["OrderPlaced", String(id)]]);
});

test("a refused card leaves no event", () => {
  const refuse = (): void => {
    throw new Error("the card was refused");
  };
  assert.throws(() => placeOrder(db, 1, refuse), /refused/);
  assert.deepEqual(readEvents(db.$client), []);
});
