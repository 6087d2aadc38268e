// Charts from the lab's counters, and from a Prometheus server that scrapes the lab.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { ADDRESS, DMUX, dmux, eventually, freePorts, onPath, rowsOf, says, start, visit } from "../support.js";
import { GROUP } from "./views.js";

/** The latest value of each series of a chart, from its legend. */
async function latest(page, chart) {
  const cells = (rows) => rows.slice(1).map((row) => [...row.cells].map((cell) => cell.textContent));
  const rows = await page.locator(`[data-chart=${chart}] .u-series`).evaluateAll(cells);
  return Object.fromEntries(rows.map(([name, value]) => [name, Number.parseFloat(value)]));
}

/** Checks the charts that are equal from both sources. */
async function assertSharesAndTables(lab, page) {
  const shares = await latest(page, "shares");
  const members = (await lab.json("get", "members")).map(({ member }) => `${GROUP} ${member}`);
  assert.deepEqual(Object.keys(shares), members.sort());
  assert(Math.abs(shares[members[0]] + shares[members[1]] - 100) < 0.2, JSON.stringify(shares));

  const tables = (await lab.json("get", "switches")).flatMap(({ tables }) => tables);
  const fills = Object.entries(await latest(page, "tables"));
  assert(fills.length > 0);
  for (const [name, fill] of fills) {
    const fullest = Math.max(...tables.filter(({ table }) => table === name).map((t) => (100 * t.entries) / t.size));
    assert(Math.abs(fill / fullest - 1) < 0.01, `${name}: ${fill} %, not ${fullest} %`);
  }
}

export function charts(lab) {
  test("the charts show the lab's traffic", () =>
    lab.visit(async (page) => {
      await page.getByRole("link", { name: "Charts" }).click();
      await eventually(async () => {
        const { received, sent } = await latest(page, "packets");
        assert(received > 0 && sent > 0);
        const reasons = (await lab.json("get", "switches")).flatMap(({ drops }) => drops.map(({ reason }) => reason));
        const drops = Object.entries(await latest(page, "drops"));
        assert(drops.every(([reason]) => reasons.includes(reason)) && drops.some(([, rate]) => rate > 0), `${drops}`);
        const [{ id }] = await lab.json("get", "metalinks");
        const { name } = (await lab.json("get", "gateways")).find((gateway) => gateway.id === id.gateway);
        // The lab sends a sixth of the rate at most.
        const used = (await latest(page, "metalinks"))[`gateway ${name} MLI ${id.mli} sent`];
        assert(used > 1 && used < 20, `${used}`);
        await assertSharesAndTables(lab, page);
        assert.match((await rowsOf(page.locator("#view")))[0].STATE, /^valid for \d+ days/);
      });
      await page.getByLabel("Series").fill("SENT");
      await eventually(async () => assert.deepEqual(Object.keys(await latest(page, "packets")), ["sent"]));
    }));

  const prometheus = onPath("prometheus");
  test("Prometheus, by HTTPS, supplies a longer history", {
    skip: !prometheus && "no prometheus on PATH",
  }, async (t) => {
    const path = (name) => join(lab.dir, name);
    const targets = (await lab.process.prints(/Prometheus can scrape (.*)\n/)).split(" ");
    await dmux(["ca", "init", "--out", path("web")]);
    await dmux(["ca", "controller", "--ca", path("web"), "--host", "127.0.0.1", "--name", "web", "--out", path("tls")]);
    // JSON is YAML.
    const jobs = [{ job_name: "dmux", scrape_interval: "2s", static_configs: [{ targets }] }];
    writeFileSync(path("prometheus.yml"), JSON.stringify({ scrape_configs: jobs }));
    const files = { cert_file: path("tls/controller.crt"), key_file: path("tls/controller.key") };
    writeFileSync(path("web.yml"), JSON.stringify({ tls_server_config: files }));
    const listen = `127.0.0.1:${await freePorts(1)}`;
    const server = start(prometheus, [
      `--config.file=${path("prometheus.yml")}`,
      `--web.config.file=${path("web.yml")}`,
      `--storage.tsdb.path=${path("tsdb")}`,
      `--web.listen-address=${listen}`,
      "--web.route-prefix=/prometheus",
    ]);
    t.after(server.stop);
    const words = ["dashboard", "--api", lab.api, "--port", "0", "--prometheus", `https://${listen}/prometheus`];
    const dashboard = start(DMUX, words, { SSL_CERT_FILE: path("web/ca.crt") });
    t.after(dashboard.stop);
    await visit(lab.browser, await dashboard.prints(ADDRESS), async (page, go) => {
      const select = async () => {
        await page.getByLabel("Time span").selectOption("6 hours, from Prometheus");
        await page.getByLabel("Time span").selectOption("1 hour, from Prometheus");
        await page.waitForResponse(/api\/list/);
      };
      await go("#/charts");
      await eventually(async () => {
        await select();
        assert((await latest(page, "packets")).in > 0);
        assert("by the program" in (await latest(page, "drops")));
        // 1 of 10 Mbit/s.
        assert.deepEqual(Object.values(await latest(page, "metalinks")), [10]);
        assert.match(await page.locator("[data-chart=shares] h2").innerText(), /flows/);
        await assertSharesAndTables(lab, page);
      }, 120_000);
      await server.stop();
      await select();
      await says(page.locator("[data-chart=packets]"), /Prometheus at 127.0.0.1:\d+: Connection refused/);
    });
  });
}
