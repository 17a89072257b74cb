// Tests what the dashboard says about the cluster.

import assert from "node:assert/strict";
import test from "node:test";
import { headline, linkTable, mergeLoad, ownProblems, roleOf, tiles } from "../../src/server/admin/dashboard/summary.mjs";

/** Returns the answers of `/actors` and `/cluster` for a healthy cluster of a, b and c, after `change` has changed them. */
function cluster(change = () => {}) {
  const members = ["a", "b", "c"].map((name, index) => ({
    id: name, name, role: index ? "follower" : "leader", is_self: !index, answers: true, connected: true, problems: [],
    requests_per_second: 100, failed_per_second: 0, write_p99_seconds: .005, store_bytes: 512, quota_bytes: 1024,
  }));
  const own = { member: {}, members, problems: [], actors: [{ name: "wal", is_paused: false }] };
  change(...members, own);
  return [own, members];
}
const tile = (name, change) => {
  const { value, note, severity } = tiles(...cluster(change)).find(tile => tile.name === name);
  return [value, note, severity];
};

test("the banner repeats what the members report, and has no rule of its own", () => {
  const slow = { severity: "note", cause: "log", text: "Writes on b are slow" };
  const cases = {
    "No problems.": (_, b) => Object.assign(b, { write_p99_seconds: 2, failed_per_second: 30, problems: [{ ...slow, ended: "12:00" }] }),
    "No answer from c.": (_a, _b, c) => { c.answers = false; },
    "c: The disk does not respond": (_a, _b, c) => c.problems.push({ severity: "critical", text: "The disk does not respond" }),
    "Writes on b are slow": (_, b) => b.problems.push({ ...slow, severity: "warning" }),
    "Writes on b are slow.": (_, b) => b.problems.push(slow),
  };
  for (const [expected, change] of Object.entries(cases)) {
    const { text, severity } = headline(...cluster(change));
    assert.deepEqual([text, severity === ""], [expected, expected.startsWith("No problems")]);
  }
});

test("only members that answer lead or follow", () => {
  const roles = change => cluster(change)[1].map((member, _, members) => roleOf(member, members));
  assert.deepEqual(roles((_, b) => { b.answers = false; }), ["leader", "voter", "follower"]);
  assert.deepEqual(roles((a, _, c) => { a.answers = false; c.role = "standby"; }), ["voter", "voter", "standby"]);
});

test("the tile of the members counts only voters for the quorum", () => {
  assert.deepEqual(tile("members"), ["3 of 3", "a leads", ""]);
  assert.deepEqual(tile("members", (_, b) => { b.answers = false; }), ["2 of 3", "a leads", "warning"]);
  assert.deepEqual(tile("members", (_, b, c) => { b.answers = false; c.role = "learner"; }), ["2 of 3", "no quorum", "critical"]);
});

test("tiles show the worst member, and have the color of the problem that it reports", () => {
  assert.deepEqual(tile("errors"), ["0", "", ""]);
  assert.deepEqual(tile("errors", (_, b) => Object.assign(b, { failed_per_second: 600, problems: [{ id: "requests_fail", severity: "critical" }] })), ["600", "100 % of the requests", "critical"]);
  assert.deepEqual(tile("write", (_, b) => { b.write_p99_seconds = .2; }), ["200 ms", "slowest: b", ""]);
  assert.deepEqual(tile("read"), ["–", "no reads answered", ""]);
  assert.deepEqual(tile("quota"), ["50 %", "512 B of 1 KiB", ""]);
  assert.deepEqual(tile("quota", (_, b) => Object.assign(b, { quota_bytes: 600, problems: [{ id: "store_fills", severity: "warning" }] })), ["85 %", "512 B of 600 B", "warning"]);
});

test("rates are added up over the members, and sizes are not", () => {
  const [, members] = cluster((a, b) => {
    a.prefixes = [{ prefix: "/one/", cost: 3, bytes: 1 }, { prefix: "/spread/", cost: 2, bytes: 7 }];
    b.prefixes = [{ prefix: "/spread/", cost: 2, bytes: 7 }, { prefix: "/one/", cost: 0, bytes: 1 }];
  });
  assert.deepEqual(mergeLoad(members, "prefixes", "prefix"),
    [{ prefix: "/spread/", cost: 4, bytes: 7, members: ["a", "b"] }, { prefix: "/one/", cost: 3, bytes: 1, members: ["a"] }]);
});

test("keys that one member names are not among the other keys", () => {
  const [, members] = cluster((a, b) => {
    a.prefixes = [{ prefix: "/a/", keys: 5 }, { prefix: "(other)", keys: 4 }];
    b.prefixes = [{ prefix: "/b/", keys: 3 }, { prefix: "(other)", keys: 6 }];
  });
  assert.equal(mergeLoad(members, "prefixes", "prefix").find(row => row.prefix === "(other)").keys, 1);
});

test("the row of a member shows only its own problems", () => {
  const problems = [["member_trouble", "warning"], ["disk_slow", "warning"], ["leader_changed", "note"]].map(([id, severity]) => ({ id, severity }));
  assert.deepEqual(ownProblems({ problems }).map(problem => problem.id), ["disk_slow"]);
});

test("the table of links appears if one is broken", () => {
  const states = change => linkTable(cluster(change)[1]).map(row => row.map(cell => cell.state));
  const links = [{ peer: "b", outgoing: { cause: "timed_out" } }, { peer: "c" }];
  assert.deepEqual(states(a => { a.links = links; }), []);
  assert.deepEqual(states(a => Object.assign(a, { links, problems: [{ id: "link_broken" }] })),
    [["", "timed out", "ok"], ["ok", "", "unknown"], ["ok", "unknown", ""]]);
});
