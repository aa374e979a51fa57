// docs/write-events/nextjs.md, from an empty directory. `cargo xtask release nextjs` runs it with the built npm packages.

const assert = require("node:assert/strict");
const { spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const net = require("node:net");
const path = require("node:path");
const { test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { project } = require("../../clients/node/test/support.js");
const { block, blocks } = require("./recipes.js");

async function freePort() {
  const server = net.createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await once(server.close(), "close");
  return String(port);
}

function shell(app, directory, script) {
  return app.run("bash", "-ec", `cd ${directory}\n${script.replace(":3000", `:${app.env.PORT}`)}`);
}

/** Runs the script's last line as a service, and calls `work` with a function that waits for a text in its log. */
async function serve(app, directory, script, work) {
  const steps = script.trimEnd().split("\n");
  const command = steps.pop().replace(/next (dev|start)$/, "$& --hostname 127.0.0.1");
  await shell(app, directory, steps.join("\n"));

  const service = spawn("bash", ["-c", `${command} 2>&1`], { cwd: app.file(directory), env: app.env, detached: true });
  const closed = once(service, "close");
  let log = "";
  service.stdout.on("data", (chunk) => {
    log += chunk;
  });

  async function waitFor(text) {
    const deadline = Date.now() + 120_000;
    while (!log.includes(text)) {
      assert.ok(service.exitCode === null && Date.now() < deadline, `the log lacks "${text}":\n${log}`);
      await sleep(100);
    }
  }

  try {
    await waitFor("Ready");
    await shell(app, directory, block("nextjs", "order"));
    await work(waitFor);
  } finally {
    if (service.exitCode === null) process.kill(-service.pid, "SIGTERM");
    await closed;
  }
}

async function followGuide(t) {
  const app = project(t);
  // Without the workspace's programs, which would hide a missing dependency.
  app.env.PATH = [path.dirname(process.execPath), process.env.PATH].join(path.delimiter);
  Object.assign(app.env, { PORT: await freePort(), HOSTNAME: "127.0.0.1", NEXT_TELEMETRY_DISABLED: "1" });
  fs.cpSync(process.env.LITEPOST_TEST_PACKAGES, app.dir, { recursive: true });

  await shell(app, ".", block("nextjs", "setup"));
  for (const { language, name, text } of blocks("nextjs")) {
    if (language !== "sh") app.write(`shop/${name}`, text);
  }
  app.write("shop/.env", "SENDER=sandbox\n");
  app.write("shop/.env.production", "SENDER=live\n");

  await serve(app, "shop", block("nextjs", "develop"), (waitFor) => waitFor("receipt from sandbox to ada@example.com"));
  assert.match(await shell(app, "shop", block("nextjs", "test")), /pass 1/);

  const config = app.read("shop/next.config.ts");
  app.write("shop/next.config.ts", `${config}\nnextConfig.output = "standalone";\n`);
  await shell(app, "shop", `npm run build\n${block("nextjs", "standalone")}\nmv .next/standalone ..`);
  app.write("shop/next.config.ts", config);

  app.write("shop/.env.local", "DATABASE_PATH=other.db\n");
  await assert.rejects(shell(app, "shop", "NODE_ENV=production npx litepost check --connect"), /move DATABASE_PATH/);
  fs.rmSync(app.file("shop/.env.local"));

  app.env.DATABASE_PATH = app.file("production.db");
  await serve(app, "shop", block("nextjs", "deploy"), async (waitFor) => {
    await waitFor("receipt from live to ada@example.com");

    await shell(app, "shop", `npx litepost enqueue --topic jobs --type remind --payload '{"email": "bob"}'`);
    await waitFor("unknown job remind");
    app.write("shop/jobs/index.ts", block("nextjs", "jobs/index.ts").replace("sendSurvey", "remind"));
    await shell(app, "shop", "NODE_ENV=production npx litepost reload");
    await waitFor("survey to bob");
  });

  fs.rmSync(app.file("shop"), { recursive: true });
  const standalone = "NODE_ENV=production ./litepost run -- node server.js";
  await serve(app, "standalone", standalone, (waitFor) => waitFor("receipt from live to ada@example.com"));
}

test("the Next.js guide, from a new project to both deployments", followGuide);
