import Database from "better-sqlite3";
import { type BetterSQLite3Database, drizzle } from "drizzle-orm/better-sqlite3";
import { enqueue } from "litepost";
import { orders } from "./schema.js";

export type Shop = BetterSQLite3Database & { $client: Database.Database };

export function openShop(file: string): Shop {
  const sqlite = new Database(file, { timeout: 5000 });
  sqlite.pragma("journal_mode = WAL");
  return drizzle(sqlite);
}

/** Stores an order and its event. If `charge` throws, neither is stored. */
export function placeOrder(db: Shop, total: number, charge: () => void = () => {}): number {
  return db.transaction(
    (tx) => {
      const order = tx.insert(orders).values({ total }).returning().get();
      enqueue(db.$client, "orders", order, { key: order.id, type: "OrderPlaced" });
      charge();
      return order.id;
    },
    { behavior: "immediate" },
  );
}
