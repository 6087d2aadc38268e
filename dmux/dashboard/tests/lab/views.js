// The map, the lists and the traces say what the command line says.

import assert from "node:assert/strict";
import { test } from "node:test";
import { eventually, rowsOf, says, visit } from "../support.js";

export const GROUP = "198.51.100.20:7/udp";
const NAMES = ["berlin", "paris", "oslo"];

/** For each list: a column, and its cell from an object of `dmux get -o json`. */
const COLUMNS = {
  gateways: ["NAME", (o) => o.name],
  nodes: ["ADDRESS", (o) => o.address],
  routers: ["ROUTER", (o) => o.address],
  latencies: ["TO", (o) => NAMES[o.to - 1]],
  coordinates: ["GATEWAY", (o) => NAMES[o.gateway - 1]],
  switches: ["SWITCH", (o) => `${o.endpoint} #${o.device_id}`],
  ports: ["NEIGHBOURS", (o) => o.leads_to.join(", ")],
  announcements: ["STATE", (o) => o.state],
  "next-hops": ["MAC", (o) => o.mac],
  changes: ["CHANGE", (o) => o.what],
  revocations: ["FINGERPRINT", (o) => o.fingerprint],
  certificates: ["FILE", (o) => o.file],
  metanets: ["NAME", (o) => o.name],
  endpoints: ["ENDPOINT", (o) => o.mac],
  metalinks: ["MLI", (o) => o.id.mli],
  leases: ["ENDPOINT", (o) => o.mac],
  "access-links": ["LINK", (o) => o.id.name],
  groups: ["GROUP", (o) => o.address],
  members: ["MEMBER", (o) => o.member],
  flows: ["CLIENT", (o) => o.client],
  prefixes: ["PREFIX", (o) => o.prefix],
  peers: ["NAME", (o) => o.name],
  machines: ["NAME", (o) => o.name],
  invitations: ["INVITATION", (o) => o.id],
  filters: ["CLIENTS", (o) => o.clients],
  entries: ["MATCH", (o) => `group ${o.entry.multicast_group}`],
};
/** A gateway publishes its coordinates only after minutes, no client of a group has a running flow, and the lab has none of the rest. */
const MAY_BE_EMPTY = ["coordinates", "flows", "peers", "machines", "invitations", "filters"];

/** Each stage of a trace: its name, its key, and its values in the switch and in the plan. */
function stagesOf(page) {
  const texts = (stages) => stages.map((stage) => [...stage.querySelectorAll("h3, code")].map((e) => e.textContent));
  return page.locator(".stage").evaluateAll(texts);
}

const stages = (proof) => proof.map((p) => [p.table, p.key, p.in_switch || "(no entry)", p.in_plan || "(no entry)"]);
const path = (proof, { outcome, planned_outcome }) => [...stages(proof), ["result", outcome, planned_outcome]];

export function views(lab) {
  /** Submits the form of a trace until the page shows the stages of the command's answer. Returns that answer. */
  const traced = (page, words, expected) =>
    eventually(async () => {
      await page.getByRole("button", { name: "Trace", exact: true }).click();
      const answer = await lab.json("explain", ...words);
      assert(answer.proof.length > 1, answer.no_proof);
      await eventually(async () => assert.deepEqual(await stagesOf(page), expected(answer)), 3000);
      return answer;
    });

  test("the map has each gateway with its objects, and each round trip", () =>
    lab.visit(async (page) => {
      await eventually(async () => {
        const lists = ["gateways", "routers", "members", "access-links", "latencies"];
        const [gateways, routers, members, lans, latencies] = await Promise.all(lists.map((of) => lab.json("get", of)));
        assert.equal(gateways.length, 3);
        for (const { id, name } of gateways) {
          const text = await page.locator(`.gateway[data-id="${id}"]`).textContent();
          const has = (list, noun, at = (o) => o.gateway) => {
            const count = list.filter((o) => at(o) === id).length;
            assert.equal(Number(text.slice(name.length).match(`(\\d+) ${noun}`)?.[1] ?? 0), count, text);
          };
          assert(text.startsWith(name), text);
          has(routers, "router");
          has(members, "group");
          has(lans, "LAN", (o) => o.id.gateway);
        }
        const lowest = (pair) => Math.min(...latencies.filter((l) => l.from + l.to === pair).map((l) => l.rtt_us));
        const expected = [1 + 2, 1 + 3, 2 + 3].map((pair) => `${(lowest(pair) / 1000).toFixed(1)} ms`);
        assert.deepEqual(await page.locator(".round-trips text").allTextContents(), expected);
      });
      await says(page.locator("#status"), /^live/);
    }));

  test("a click on a gateway shows its routers, members and access LANs", () =>
    lab.visit(async (page) => {
      for (const [id, name, title, resource, at] of [
        [2, "paris", "Protocol routers", "routers", (o) => o.gateway],
        [3, "oslo", "Members of anycast groups", "members", (o) => o.gateway],
        [1, "berlin", "Access LANs", "access-links", (o) => o.id.gateway],
      ]) {
        await page.locator(`.gateway[data-id="${id}"] path`).click();
        await says(page.locator("aside h2"), new RegExp(`^${name}:`));
        const section = page.locator("aside section").filter({ has: page.getByRole("link", { name: title }) });
        const [column, cell] = COLUMNS[resource];
        await eventually(async () => {
          const expected = (await lab.json("get", resource)).filter((o) => at(o) === id).map(cell);
          assert(expected.length > 0);
          assert.deepEqual(
            (await rowsOf(section)).map((row) => row[column]),
            expected,
          );
        });
      }
    }));

  test("each list has the objects of `dmux get -o json`", async () => {
    await lab.dmux("prefix", "create", "100.64.0.0/24", "--gateways", "1,2", "--registration", "100.64.0.2");
    await lab.dmux("revoke", "--fingerprint", "ab".repeat(32), "--note", "a test");
    await lab.dmux("entry", "set", "--multicast-group", "16384", "--ports", "1");
    await lab.visit(async (page) => {
      await page.getByRole("link", { name: "Lists" }).click();
      const links = page.getByRole("navigation", { name: "Lists" }).getByRole("link");
      await eventually(async () => assert.deepEqual(await links.allTextContents(), Object.keys(COLUMNS)));
      for (const [resource, [column, cell]] of Object.entries(COLUMNS)) {
        await links.getByText(resource, { exact: true }).click();
        await says(page.locator("h1"), new RegExp(`^${resource}$`));
        await page.getByLabel("More columns").check();
        const objects = await eventually(async () => {
          const objects = await lab.json("get", resource);
          const shown = (await rowsOf(page.locator("#view"))).map((row) => row[column]);
          assert(objects.length > 0 || MAY_BE_EMPTY.includes(resource), resource);
          assert.deepEqual(
            shown,
            objects.map((object) => `${cell(object)}`),
            resource,
          );
          return objects;
        });
        if (!objects.length) continue;
        await page.locator(".scroller tbody button").first().click();
        const object = JSON.parse(await page.locator("dialog pre").textContent());
        assert.deepEqual(Object.keys(object).sort(), Object.keys(objects[0]).sort(), resource);
        assert((await page.locator("dialog dd").count()) > 1, resource);
        await page.keyboard.press("Escape");
      }
    });
  });

  test("a list is filtered by typing and sorted by a click, and its address has both", () =>
    lab.visit(async (page, go) => {
      const shows = (expected) =>
        eventually(async () => {
          const rows = await rowsOf(page.locator("#view"));
          assert.equal(rows.map((row) => row.PORT).join(), expected);
        });
      await go("#/lists?of=ports");
      await page.getByLabel("Filter").pressSequentially("gateway=3 WAN");
      await shows("1,2,11,12");
      await page.getByRole("button", { name: "NEIGHBOURS" }).click();
      await shows("11,12,1,2");
      await page.getByRole("button", { name: "NEIGHBOURS" }).click();
      await shows("2,1,12,11");
      await page.reload();
      await shows("2,1,12,11");
      await page.getByLabel("Filter").fill("no such port");
      await says(page.locator(".count"), /^none \(\d+ without the filter\)/);
    }));

  test("the view Trace opens with a working example of each kind, and completes the fields of a link", () =>
    lab.visit(async (page, go) => {
      const reaches = async (hop, address) => {
        await says(page.locator(".hops li").last(), hop);
        assert.match(new URL(page.url()).hash, address);
        assert.deepEqual(await page.locator(".trace .bad").allTextContents(), []);
      };
      await page.getByRole("link", { name: "Trace", exact: true }).click();
      await reaches(/^router r\d/, /^#\/trace\?client=[\d.]+&protocol=41&gateway=(berlin|paris|oslo)$/);
      await page.getByLabel("Packet to").selectOption("group");
      await reaches(/member/, /group=198.51.100.20/);
      await page.getByLabel("Packet to").selectOption("metalink");
      await reaches(/^router r\d/, /metalink=\d+&gateway=1$/);
      await go("#/trace?gateway=3");
      await reaches(/^router r4/, /protocol=41&gateway=3$/);
    }));

  test("an example does not overwrite what the user has typed meanwhile", () =>
    lab.visit(async (page, go) => {
      let resolve;
      const typed = new Promise((resolved) => {
        resolve = resolved;
      });
      await page.route("**/api/list", (route) => typed.then(() => route.continue()));
      await go("#/trace");
      await page.getByLabel("Client's IP address").fill("203.0.113.96");
      const lastList = page.waitForResponse((response) => response.request().postData()?.includes('"gateways"'));
      resolve();
      await (await lastList).finished();
      await page.getByLabel("Protocol", { exact: true }).fill("41");
      await page.getByRole("button", { name: "Trace", exact: true }).click();
      await says(page.locator(".hops"), /client 203.0.113.96/);
    }));

  test("a trace has the stages and the rejected routers of `dmux explain`, and its link opens elsewhere", () =>
    lab.visit(
      async (page) => {
        await page.getByRole("link", { name: "Trace", exact: true }).click();
        await page.locator(".stage").first().waitFor();
        await page.getByLabel("Client's IP address").fill("203.0.113.96");
        await page.getByLabel("Provider").fill("8");
        await page.getByLabel("Gateway").fill("2");
        const words = ["--client", "203.0.113.96", "--protocol", "41", "--provider", "8", "--gateway", "2"];
        const answer = await eventually(async () => {
          const answer = await traced(page, words, (answer) => path(answer.proof, answer));
          assert.match(await page.locator(".hops").innerText(), new RegExp(`router ${answer.chosen.name}`));
          assert(answer.rejected.length > 0);
          const reasons = answer.rejected.map(({ router, reason }) => `${router.name} ${reason}`);
          assert.deepEqual(await page.locator(".rejected h3").allTextContents(), reasons);
          return answer;
        });

        await page.getByRole("button", { name: "Copy link" }).click();
        await page.getByRole("button", { name: "Link copied" }).waitFor();
        const link = await page.evaluate(() => navigator.clipboard.readText());
        assert.equal(new URL(link).hash, "#/trace?client=203.0.113.96&protocol=41&provider=8&gateway=2");
        await visit(lab.browser, lab.address, async (colleague) => {
          await colleague.goto(link);
          await eventually(async () => {
            await colleague.reload();
            await colleague.locator(".trace > *").first().waitFor();
            assert.equal((await stagesOf(colleague))[0]?.[0], answer.proof[0].table);
          });
        });
      },
      { permissions: ["clipboard-read", "clipboard-write"] },
    ));

  test("groups and metalinks are traced, too, and invalid input has a reason", () =>
    lab.visit(async (page, go) => {
      await go("#/trace");
      await page.getByLabel("Packet to").selectOption("group");
      await says(page.locator(".hops"), /member/);
      await page.getByLabel("Client's IP address").fill("203.0.113.13");
      await page.getByLabel("Group", { exact: true }).fill(GROUP);
      await page.getByLabel("Client's port").fill("40000");
      const words = ["--client", "203.0.113.13", "--group", GROUP, "--client-port", "40000"];
      await traced(page, words, (answer) => stages(answer.proof));
      await eventually(async () => assert.equal((await rowsOf(page.locator(".trace"))).length, 2));

      const [{ id }] = await lab.json("get", "metalinks");
      await go("#/lists?of=metalinks");
      await page.locator(".scroller tbody button").click();
      await page.getByRole("link", { name: "Trace a packet" }).click();
      const both = (answer) => [...path(answer.proof, answer), ...path(answer.metalink.back, answer.metalink)];
      await traced(page, ["--metalink", `${id.mli}`], both);

      for (const [query, reason] of [
        ["client=203.0.113&protocol=41", /^client "203.0.113": invalid IP address/],
        ["client=2001:db8::1&protocol=41", /has no IPv6 address/],
        ["client=203.0.113.12&protocol=41&gateway=9", /gateway 9/],
        ["client=203.0.113.12&group=198.51.100.21:80/tcp", /no such group/],
      ]) {
        await go(`#/trace?${query}`);
        await says(page.locator(".trace"), reason);
      }
    }));
}
