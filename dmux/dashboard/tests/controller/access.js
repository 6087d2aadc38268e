// Who gets data from the dashboard, and who may change something.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, request } from "node:http";
import { test } from "node:test";
import { ADDRESS, DMUX, dmux, eventually, rowsOf, says, start, visit } from "../support.js";

const DRAIN = JSON.stringify({ command: "gateway drain", options: [], operands: ["1"] });

/** Sends a request to a dashboard, with its token unless `headers` has another. */
async function post(address, name, body, headers = {}) {
  const { origin, hash } = new URL(address);
  const authorization = `Bearer ${hash.split("=")[1]}`;
  const sent = request(`${origin}/api/${name}`, {
    method: "POST",
    agent: false,
    headers: { authorization, ...headers },
  });
  const [response] = await once(sent.end(body), "response");
  return { status: response.statusCode, ...JSON.parse((await response.toArray()).join("")) };
}

export function access(cluster) {
  test("the browser that is opened signs in once, and no other one does without the token", async () => {
    assert(!cluster.opened.includes(new URL(cluster.address).hash.split("=")[1]));
    await visit(cluster.browser, cluster.opened, async (page) => {
      await says(page.locator("#status"), /^live/);
      assert.equal(new URL(page.url()).hash, "#/map");
    });
    for (const address of [cluster.opened, new URL(cluster.address).origin, `${cluster.address}x`]) {
      await visit(cluster.browser, address, async (page) => {
        await says(page.getByRole("alert"), /not signed in: open the address/);
        await page.goto(cluster.address);
        await says(page.locator("#status"), /^live/);
      });
    }
  });

  test("Host, Origin, token and size of a request are checked", async () => {
    const status = async (...parts) => (await post(cluster.address, ...parts)).status;
    const { origin, port } = new URL(cluster.address);
    assert.equal(await status("about", "{}", { origin }), 200);
    assert.equal(await status("dry-run", DRAIN, { host: `rebound.example:${port}` }), 403);
    assert.equal(await status("dry-run", DRAIN, { origin: "http://127.0.0.1:1" }), 403);
    assert.equal(await status("dry-run", DRAIN, { authorization: "" }), 401);
    assert.equal(await status("dry-run", "{"), 400);
    assert.equal(await status("about", " ".repeat(65_537)), 400);
    assert.equal(await status("nothing", "{}"), 404);
    assert.match((await post(cluster.address, "apply", '{"confirmation":""}')).error, /make a new one/);
  });

  test("another site in the browser changes nothing, even with the token, and cannot frame the page", async () => {
    const site = createServer((_, response) => response.end("<!doctype html><title>elsewhere</title>"));
    await once(site.listen(0, "127.0.0.1"), "listening");
    const { confirmation } = await eventually(async () => {
      const answer = await post(cluster.address, "dry-run", DRAIN);
      assert.equal(answer.status, 200, answer.error);
      return answer;
    });
    const { origin, hash } = new URL(cluster.address);
    try {
      await cluster.visit(async (page) => {
        const other = await page.context().newPage();
        await other.goto(`http://127.0.0.1:${site.address().port}/`);
        const attempt = async ([origin, token, body]) => {
          const options = { method: "POST", body, headers: { authorization: `Bearer ${token}` } };
          const send = (mode) =>
            fetch(`${origin}/api/apply`, { ...options, mode }).then(
              (response) => response.type,
              () => "refused",
            );
          const frame = document.body.appendChild(Object.assign(document.createElement("iframe"), { src: origin }));
          await new Promise((resolve) => frame.addEventListener("load", resolve));
          // The site learns nothing from this one. The audit log shows that it has changed nothing.
          await send("no-cors");
          return send("cors");
        };
        const outcome = await other.evaluate(attempt, [origin, hash.split("=")[1], JSON.stringify({ confirmation })]);
        assert.equal(outcome, "refused");
        assert.equal(await other.frames()[1].locator("#view").count(), 0);
      });
    } finally {
      site.close();
    }
    assert(!(await cluster.json("get", "changes")).some(({ call }) => call === "DrainGateway"));
  });

  test("an operator has the role of the context's certificate, and is named in the audit log", async (t) => {
    const env = { DMUX_CONTEXTS: cluster.path("contexts.toml") };
    const addresses = {};
    for (const [name, role] of Object.entries({ alice: "read", bob: "operate" })) {
      const credentials = cluster.path(name);
      await dmux([
        "ca",
        "operator",
        "--ca",
        cluster.path("operators"),
        "--role",
        role,
        "--name",
        name,
        "--out",
        credentials,
      ]);
      await dmux(["context", "create", name, "--api", cluster.remoteApi, "--credentials", credentials], env);
      await dmux(["context", "use", name], env);
      const dashboard = start(DMUX, ["dashboard", "--port", "0"], env);
      t.after(dashboard.stop);
      addresses[name] = await dashboard.prints(ADDRESS);
    }

    // Her dashboard keeps her context, although his is now the current one.
    await visit(cluster.browser, addresses.alice, async (page, go) => {
      await says(page.locator("#operator"), /^alice \(read\) at 127/);
      await go("#/map?gateway=1");
      assert(await page.getByRole("button", { name: "Drain the gateway (requires the role operate)" }).isDisabled());
    });
    assert.match((await post(addresses.alice, "dry-run", DRAIN)).error, /"alice" has the role read/);

    await visit(cluster.browser, addresses.bob, async (page, go) => {
      await go("#/lists?of=metanets");
      await page.locator(".scroller tbody button").click();
      assert(await page.getByRole("button", { name: "Change the metanet (requires the role admin)" }).isDisabled());
      await go("#/map?gateway=1");
      await page.getByRole("button", { name: "Drain the gateway" }).click();
      await page.getByRole("button", { name: "Apply" }).click();
      await page.locator("dialog .notice").waitFor();
      await go("#/lists?of=changes");
      await eventually(async () => {
        const [{ BY, CALL, RESULT }] = await rowsOf(page.locator("#view"));
        assert.deepEqual([BY, CALL, RESULT], ["bob", "DrainGateway", "done"]);
      });
    });
  });

  test("the page says that the dashboard has ended, and goes on after its restart", async (t) => {
    const dashboard = (port) => {
      const started = start(DMUX, ["dashboard", "--api", cluster.api, "--port", port]);
      t.after(started.stop);
      return started;
    };
    const first = dashboard("0");
    const address = await first.prints(ADDRESS);
    const { port } = new URL(address);
    await dashboard(port).prints(/cannot be used; give another one with --port/);
    await visit(cluster.browser, address, async (page) => {
      await says(page.locator("#status"), /^live: /);
      assert.equal(await first.stop(), 0);
      await says(page.getByRole("alert"), /^The data is old: `dmux dashboard` does not respond/);
      const again = await dashboard(port).prints(ADDRESS);
      await says(page.getByRole("alert"), /not signed in/);
      // The new address in another tab signs this one in, too.
      await (await page.context().newPage()).goto(again);
      await page.bringToFront();
      await eventually(async () => assert.match(await page.locator("#status").innerText(), /^live: /));
    });
  });
}
