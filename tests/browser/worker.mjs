// A handler. `charge` fails with a long traceback while the file `broken` exists, and `export` runs while `slow` exists.
import { appendFileSync, existsSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

const TRACEBACK = Array.from({ length: 80 }, (_, line) => `  File "billing.py", line ${line}, in charge`).join("\n");

async function outcomeOf({ type, payload }) {
  appendFileSync("calls", `${type} ${payload.name}\n`);
  while (type === "export" && existsSync("slow")) await setTimeout(50);

  const fails = type === "charge" && existsSync("broken");
  return fails ? { rejected: "KeyError: 'card'", traceback: TRACEBACK } : { ok: true };
}

for await (const line of createInterface({ input: process.stdin })) {
  const { hello, batch, events } = JSON.parse(line);
  const reply = hello ? { ready: { protocol: 1 } } : { batch, outcomes: await Promise.all(events.map(outcomeOf)) };
  console.log(JSON.stringify(reply));
}
