// Compiled, never run: the declarations accept a job's own name and arguments, and nothing else.
import type { Transaction } from "@libsql/client";
import type { Database } from "better-sqlite3";
import {
  cancel,
  cancelJobStatement,
  type DeadJob,
  defineJobs,
  type Enqueued,
  type JobStatus,
  jobStatus,
  jobStatusStatement,
  type PgEnqueued,
} from "litepost";
import type { Event } from "litepost/handler";
import { deliver } from "litepost/testing";
import type { Pool, PoolClient } from "pg";

declare const db: Database;
declare const tx: Transaction;
declare const pg: PoolClient;
declare const pool: Pool;

interface Line {
  sku: string;
  note?: string | null;
}
type Json = string | number | boolean | null | Json[] | { [key: string]: Json };

const jobs = defineJobs({
  async sendReceipt({ orderId }: { orderId: number }, event) {
    event.id satisfies string;
    jobs.enqueue(db, "cleanUp", {}, { key: orderId });
  },
  ship(_: { lines: readonly Line[]; carrier: "post" | "courier"; extra?: Json; other?: unknown }) {},
  remind(_: { at: Date }) {},
  cleanUp() {},
  report(_: { days?: number } = {}) {},
});

jobs.enqueue(db, "sendReceipt", { orderId: 1 }, { key: 1, deliverAfter: new Date() }) satisfies Enqueued;
jobs.enqueue(tx, "ship", { lines: [{ sku: "a" }], carrier: "post", extra: [{ a: 1 }] }) satisfies Promise<Enqueued>;
jobs.enqueue(pg, "cleanUp") satisfies Promise<PgEnqueued>;
jobs.enqueue(db, "report");
jobs.insertStatement("sendReceipt", { orderId: 1 }).sql satisfies string;
jobs.insertStatement("sendReceipt", { orderId: 1 }, { dialect: "postgres" }).args satisfies string[];
deliver(db, jobs);

// @ts-expect-error There is no such job.
jobs.enqueue(db, "sendRecipe", { orderId: 1 });
// @ts-expect-error There is no such job.
jobs.insertStatement("sendRecipe", { orderId: 1 });
// @ts-expect-error The id is a number.
jobs.enqueue(db, "sendReceipt", { orderId: "1" });
// @ts-expect-error The id is a number.
jobs.insertStatement("sendReceipt", { orderId: "1" }, { dialect: "postgres" });
// @ts-expect-error The arguments are missing.
jobs.enqueue(pg, "sendReceipt");
// @ts-expect-error The job has no such argument.
jobs.enqueue(db, "sendReceipt", { orderId: 1, total: 2 });
// @ts-expect-error The job has no arguments.
jobs.enqueue(db, "cleanUp", { key: 1 });
// @ts-expect-error A Date would arrive as a string.
jobs.enqueue(db, "remind", { at: new Date() });
// @ts-expect-error The type is the job's name.
jobs.enqueue(db, "cleanUp", {}, { type: "other" });
// @ts-expect-error A pool has no transaction.
jobs.enqueue(pool, "cleanUp");

const functions = { index(_: { row: number }) {}, mail() {} };
defineJobs(functions, { unique: ["index"], retry: { mail: { maxAttempts: 3, delayMs: (attempt) => attempt * 1000 } } });
// @ts-expect-error There is no such job.
defineJobs(functions, { unique: ["indexes"] });
// @ts-expect-error There is no such job.
defineJobs(functions, { retry: { mails: { delayMs: 1000 } } });
// @ts-expect-error The option is `maxAttempts`.
defineJobs(functions, { retry: { mail: { attempts: 3 } } });
// @ts-expect-error The delay is a number.
defineJobs(functions, { retry: { mail: { delayMs: () => "1m" } } });

defineJobs(
  {
    importFile({ uploadId }: { uploadId: number }, event) {
      event.progress({ uploadId });
    },
    report(_: { days?: number } = {}) {},
    annotated(_: object, _event: Event) {},
    cleanUp() {},
  },
  {
    track: ["importFile"],
    onDead: {
      importFile(args, dead) {
        args.uploadId satisfies number;
        dead satisfies DeadJob;
        // @ts-expect-error The job has no such argument.
        args.orderId;
      },
      report: ({ days }) => days satisfies number | undefined,
      cleanUp() {},
    },
    around: (event, run) => event.id && run(),
  },
);
// @ts-expect-error There is no such job.
defineJobs(functions, { track: ["indexes"] });
// @ts-expect-error There is no such job.
defineJobs(functions, { onDead: { indexes() {} } });
// @ts-expect-error The row is a number.
defineJobs(functions, { onDead: { index(_: { row: string }) {} } });

jobStatus(db, "id") satisfies JobStatus | null;
jobStatus(pool, "id") satisfies Promise<JobStatus | null>;
jobStatusStatement("id", { dialect: "postgres" }).toStatus([]) satisfies JobStatus | null;
cancel(pg, { id: "id", stop: true }) satisfies Promise<boolean>;
cancelJobStatement({ id: "id", stop: true, dialect: "postgres" }).args satisfies string[];
deliver(pool, jobs);
// @ts-expect-error There is no such state.
jobStatus(db, "id")?.state === "failed";
// @ts-expect-error Only a job that is selected by its id can be stopped.
cancel(db, { topic: "jobs", dedupKey: "k", stop: true });
