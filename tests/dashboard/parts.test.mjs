// Tests what the tab Actors says.

import assert from "node:assert/strict";
import test from "node:test";
import { diagram, mainOwners, sentence, shownMember, withOwnParts } from "../../src/server/admin/dashboard/parts.mjs";

const part = (name, waited = 0, bottleneck = null) => ({ name, waited, bottleneck, limits: [] });
const waitsFor = (name, waited, intended = false) => part(name, waited, { by: "work", intended });
const finding = (cause, fields = {}) => ({ id: "slow_requests", severity: "warning", cause, text: `It is the ${cause}`, advice: "", ...fields });
const cluster = (...parts) => parts.map((parts, index) => ({ name: "abc"[index], is_self: !index, role: index ? "follower" : "leader", parts }));
const say = members => sentence({ members }, members);

test("the worst member is shown, unless another one is chosen", () => {
  const members = cluster([waitsFor("budget", 1, true)], [waitsFor("wal", .6)], [waitsFor("wal", .95)]);
  assert.equal(shownMember(members).name, "b");
  members[2].problems = [finding("log")];
  assert.deepEqual([undefined, "b", "gone"].map(name => shownMember(members, name).name), ["c", "b", "c"]);
  assert.equal(shownMember(cluster([part("wal")], [part("wal", .4)])).name, "a");
});

test("the sentence is the worst finding of any member, with its evidence", () => {
  const trial = { name: "alice" }, members = cluster([waitsFor("cpu", 1)], [waitsFor("apply", .8)]);
  members[0].problems = [finding("cores"), finding("writer")];
  members[1].problems = [finding("writer", { trial, evidence: ["It ran."], advice: "Send less. Try: `actdctl limit`" })];
  assert.deepEqual(say(members), { severity: "warning", text: "It is the writer.", advice: "It ran. Send less.", trial });
});

test("the sentence has no intended wait and no finding that has ended, but says what is unknown", () => {
  const members = cluster([waitsFor("budget", 1, true)], [], undefined);
  members[0].problems = [finding("log", { severity: "note", ended: "2027-01-05T12:03:07Z" })];
  assert.deepEqual(say(members), { severity: "", text: "No bottleneck found.", advice: "Nothing is known about b, c." });
  assert.equal(say([{ name: "a", role: "follower", parts: [part("wal")] }]).text, "Writes are waiting for a leader.");
});

test("slow requests are named without a bottleneck, and nothing is green beside a warning", () => {
  const members = cluster([part("wal")], [part("wal")]);
  members[1].latencies = [{ kind: "write", seconds: .006, stages: [{ stage: "gate", seconds: .001 }, { stage: "wal", seconds: .005 }] }];
  assert.deepEqual([say(members).severity, say(members).advice], ["", "Writes through b take 6 ms on average, 5 ms of it in wal."]);
  members[0].problems = [{ id: "store_fills", severity: "warning" }];
  assert.equal(say(members).severity, "unknown");
  members[0].problems = [{ id: "slow_requests", severity: "warning", cause: "member", text: "Effect" }];
  members[1].problems = [{ id: "slow_requests", severity: "warning", cause: "log", member: "b", text: "Cause", advice: "Check." }];
  assert.deepEqual([say(members), shownMember(members).name], [{ severity: "warning", text: "Cause.", advice: "Check.", trial: undefined }, "b"]);
});

test("the own parts need no answer of the cluster", () => {
  const own = { members: [{ name: "a", is_self: true }, { name: "b" }], parts: [part("wal")] };
  assert.deepEqual(withOwnParts(own, null).map(member => member.parts), [own.parts, undefined]);
});

test("the diagram has each bottleneck", () => {
  const parts = [...["peer-e", "peer-d", "peer-c", "peer-b", "answers_unread"].map(name => waitsFor(name, 1)), part("wal"), part("guard")];
  const { writes, others } = diagram(parts), names = parts => parts.map(part => part.name);
  assert.deepEqual([names(writes[2]), names(others)], [["wal", "peer-c", "peer-d", "peer-e"], ["peer-b", "answers_unread"]]);
});

test("the clients of all members load the applier, but only its own load a gate", () => {
  const members = [{ owners: [{ name: "alice", apply: .25, rows_per_second: 5 }] }, { owners: [{ name: "bob", apply: .75, rows_per_second: 9 }] }];
  assert.deepEqual(mainOwners(part("apply"), members[0], members), [{ name: "bob", share: .75 }, { name: "alice", share: .25 }]);
  assert.deepEqual(mainOwners(part("lists"), members[0], members), [{ name: "alice", share: 1 }]);
  assert.deepEqual(mainOwners(part("guard"), members[0], members), []);
});
