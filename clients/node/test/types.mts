// Compiled, never run: the declarations accept the real drivers' types and reject misuse.
import type { DatabaseSync } from "node:sqlite";
import type { Client, Transaction } from "@libsql/client";
import type { Database } from "better-sqlite3";
import {
  cancelStatement,
  claim,
  type Enqueued,
  enqueue,
  insertStatement,
  LitepostError,
  type Migrated,
  migrate,
} from "litepost";
import { readEvents, reset } from "litepost/testing";
import type { Client as PgClient, Pool, PoolClient } from "pg";

declare const better: Database;
declare const builtin: DatabaseSync;
declare const client: Client;
declare const tx: Transaction;
declare const pg: PgClient | PoolClient;
declare const pool: Pool;

migrate(better) satisfies Migrated;
migrate(client) satisfies Promise<Migrated>;
enqueue(better, "t", { id: 1 }, { key: 1n, version: "next" }) satisfies Enqueued;
enqueue(builtin, "t", Buffer.from("x"), { deliverAfter: new Date() }) satisfies Enqueued;
enqueue(tx, "t", "x") satisfies Promise<Enqueued>;
migrate(pg) satisfies Promise<Migrated>;
migrate(pool) satisfies Promise<Migrated>;
enqueue(pg, "t", "x", { version: "next" }) satisfies Promise<{ seq: null; id: string | null }>;
claim(builtin, "s", "1") satisfies boolean;
claim(tx, "s", "1") satisfies Promise<boolean>;
claim(pg, "s", "1") satisfies Promise<boolean>;
readEvents(better)[0].key satisfies string | null;
reset(client) satisfies Promise<void>;
client.batch([insertStatement("t", "x")], "write");
insertStatement("t", "x", { dialect: "postgres" }).args satisfies string[];
cancelStatement({ id: "a", dialect: "postgres" }).args satisfies string[];
new LitepostError("OutboxFull", "", "").code satisfies string;

// @ts-expect-error A client is not a transaction.
enqueue(client, "t", "x");
// @ts-expect-error A pool has no transaction.
enqueue(pool, "t", "x");
// @ts-expect-error A pool has no transaction.
claim(pool, "s", "1");
// @ts-expect-error The option is dedupKey.
enqueue(better, "t", "x", { dedup_key: "d" });
// @ts-expect-error A number is not a payload.
enqueue(better, "t", 1);
