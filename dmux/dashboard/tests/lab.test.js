// The dashboard of `dmux lab --dashboard`, in a browser. All tests share one lab, and run in this order.

import assert from "node:assert/strict";
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe } from "node:test";
import { access } from "./lab/access.js";
import { changes } from "./lab/changes.js";
import { charts } from "./lab/charts.js";
import { failures } from "./lab/failures.js";
import { legibility } from "./lab/legibility.js";
import { usability } from "./lab/usability.js";
import { views } from "./lab/views.js";
import { ADDRESS, DMUX, dmux, eventually, launch, start, visit } from "./support.js";

/** Longer than the lab's own timeout. */
const START_MS = 330_000;

/** The running lab. Its other fields are set before the first test. */
const lab = {
  dir: mkdtempSync(join(tmpdir(), "dmux-dashboard-")),
  /** @param {...string} words */
  dmux: (...words) => dmux([...words, "--api", lab.api]),
  /** @param {...string} words */
  json: async (...words) => JSON.parse(await lab.dmux(...words, "-o", "json")),
  visit: (run, options) => visit(lab.browser, lab.address, run, options),
  /**
   * Runs a check while a process of the lab is stopped.
   * @param {string} text part of its command line
   * @param {() => Promise<unknown>} check
   */
  async whileStopped(text, check) {
    const tasks = `/proc/${lab.process.pid}/task`;
    const children = readdirSync(tasks).flatMap((task) => readFileSync(`${tasks}/${task}/children`, "utf8").split(" "));
    const pid = children.find((pid) => pid && readFileSync(`/proc/${pid}/cmdline`, "utf8").includes(text));
    process.kill(Number(pid ?? assert.fail(`no process has ${text}`)), "SIGSTOP");
    try {
      await check();
    } finally {
      process.kill(Number(pid), "SIGCONT");
    }
  },
};

describe("the lab", () => {
  before(async () => {
    const opener = join(lab.dir, "browser");
    writeFileSync(opener, '#!/bin/sh\necho "$1" >"$0.address"\n', { mode: 0o755 });
    lab.process = start(DMUX, ["lab", "--hold", "--dashboard", "--keep", join(lab.dir, "lab")], { BROWSER: opener });
    lab.address = await lab.process.prints(ADDRESS, START_MS);
    lab.api = await lab.process.prints(/dashboard of (\S+),/);
    lab.opened = await eventually(() => readFileSync(`${opener}.address`, "utf8").match(/(.+)\n/)[1]);
    lab.browser = await launch();
    await eventually(async () => {
      // On a busy machine, routers may have flapped during the lab's steps.
      const routers = await lab.json("get", "routers");
      for (const { address } of routers.filter(({ state }) => state === "dampened")) {
        await lab.dmux("clear-penalty", address, "--protocol", "41");
      }
      assert.equal(routers.filter(({ state }) => state === "live").length, 4);
      assert.equal((await lab.json("get", "members")).length, 2);
      assert.equal((await lab.json("get", "metalinks"))[0].programmed, true);
    }, START_MS);
  });

  after(async () => {
    await lab.browser?.close();
    await lab.process?.stop();
    rmSync(lab.dir, { recursive: true });
  });

  for (const tests of [views, access, usability, legibility, charts, changes, failures]) tests(lab);
});
