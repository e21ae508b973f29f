import { deepEqual, equal, throws } from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test } from "node:test";
import type {
  DeploymentView,
  FailureCauseView,
  LogLine,
  SentPathView,
  GrantView,
  NodeView,
  PlanView,
  ServiceView,
  TemplateSettingView,
  TemplateView,
  UpdateView,
} from "../src/api/schema";
import { formatBytes, formatRelative, quote, shortenImage } from "../src/logic/format";
import { isCounted, isTemporary, nodeHealth, shouldServe, toneOf } from "../src/logic/health";
import { ANY_STACK, hasPermission } from "../src/logic/permissions";
import { judgeSet, listDestinationKinds } from "../src/logic/backups";
import {
  advisesAgainst,
  describeStatus,
  appendLines,
  countDropped,
  findUndoneAttempt,
  hasChangedRisk,
  listStages,
} from "../src/logic/deployments";
import { addRoute, listRouteTargets } from "../src/logic/compose";
import { findBlame } from "../src/logic/remedies";
import { describePendingChanges, describeWhitespace, dropFinalBreaks } from "../src/logic/values";
import { buildGitChange, fillGitForm, widensTokenScope } from "../src/logic/git";
import { describeFiles, isSamePlan } from "../src/logic/plans";
import { listProblems } from "../src/logic/problems";
import { encodeBase64, mergeLines, splitWords, stripEscapes } from "../src/logic/text";
import { formatInstall, searchTemplates } from "../src/logic/templates";
import { buildTimeline } from "../src/logic/timeline";
import { describeFixes, describeVersions, isOffered, sortUpdates } from "../src/logic/updates";
import { fillPath, pageUrl, parseHash, portUrl, repositoryUrl, routeUrl } from "../src/logic/urls";

test("quantities are rounded, and an unknown one is not zero", () => {
  deepEqual([null, 0, 1023, 1536, 2 ** 50].map(formatBytes), ["–", "0 B", "1023 B", "1.5 KiB", "1024 TiB"]);
  deepEqual(
    [-90, 3, 7200].map((at) => formatRelative(at, 0)),
    ["1 min ago", "just now", "in 2 h"],
  );
});

test("a short image name keeps its tag, or else the start of its digest", () => {
  equal(shortenImage("swarmlet.internal/shop/web:1@sha256:0123456789abcdef"), "shop/web:1");
  equal(shortenImage("host:5000/web@sha256:0123456789abcdef"), "host:5000/web@0123456789ab");
});

test("a shell reads a quoted argument literally", () => {
  for (const text of ["it's $(id) `id`", "*", "a\nb"])
    equal(String(execFileSync("sh", ["-c", `printf %s ${quote(text)}`])), text);
});

test("a grant for some stacks covers neither other stacks nor the cluster", () => {
  const grants: GrantView[] = [{ role: "deployer", stacks: ["shop-*"], permissions: ["exec"] }];
  deepEqual(
    ["shop-eu", ANY_STACK, "my-shop-eu", undefined].map((stack) => hasPermission(grants, "deploy", stack)),
    [true, true, false, false],
  );
  equal(hasPermission(grants, "exec", "shop-eu"), true);
  equal(hasPermission(grants, "operate", "shop-eu"), false);
});

test("any name and search survive a URL, and a malformed URL does not throw", () => {
  const name = "a/b?c#$&{q} %";
  deepEqual(parseHash(fillPath(pageUrl("images", name), { q: name, all: "" })), {
    segments: ["images", name],
    query: { q: name },
  });
  equal(fillPath("/v1/nodes/{node}", { node: "../kv" }), "/v1/nodes/..%2Fkv");
  deepEqual(parseHash("#/%").segments, ["%"]);
});

test("links lead to the address and port that serve an application", () => {
  const port = { published: 8080, target: 80, host_address: "", protocol: "tcp" };
  equal(portUrl(port, "a.example", "10.0.0.1"), "http://a.example:8080/");
  equal(portUrl(port, "127.0.0.1", "fd00::1"), "http://[fd00::1]:8080/");
  const route = { host: "a.example", path: "/api", denied: false };
  equal(routeUrl(route, { http_port: 80, https_port: 8443 }), "https://a.example:8443/api");
  equal(routeUrl(route, { http_port: 80, https_port: 0 }), "http://a.example/api");
  equal(routeUrl({ ...route, host: "*.example" }, { http_port: 80, https_port: 443 }), undefined);
});

test("a node that still holds a volume is not drained", () => {
  const health = (drain: object) => nodeHealth({ liveness: "alive", drain } as NodeView);
  deepEqual([{}, { staying_volumes: { data: "a host path" } }].map(health), ["drained", "draining"]);
});

test("a finding replaces the status messages that it explains, and no others", () => {
  const findings = [{ subject: "a.db", verdict: "a.db is full", affects: ["a.web"] }] as FailureCauseView[];
  const services = [{ id: "a.db" }, { id: "a.web" }] as ServiceView[];
  const nodes = [{ id: "1", name: "node1", liveness: "dead" }] as NodeView[];
  const problems = listProblems(findings, ["a.web: exited", "no leader"], services, nodes, []);
  equal(problems[0]?.verdict, "is full");
  deepEqual(
    problems.map(({ url, verdict }) => url ?? verdict),
    ["#/services/a.db/diagnosis", "#/nodes/1/diagnosis", "no leader"],
  );
});

test("a held deployment and a service that is down are problems with a link", () => {
  const held = { stack: "a", number: 2, status: "held", problem: "Deployment 2 of a is held" } as const;
  const services = [{ id: "a.web", status: "down" }] as ServiceView[];
  const problems = listProblems([], [held.problem, "a.web is down: no task is ready"], services, [], [held]);
  deepEqual(
    problems.map(({ url, tone }) => [url, tone]),
    [
      ["#/stacks/a/deployments/2", "warn"],
      ["#/services/a.web/diagnosis", "bad"],
    ],
  );
});

test("a deployment that is not healthy yet, or has been undone, is not green", () => {
  deepEqual(["held", "observing", "rolled back", "superseded"].map(toneOf), ["warn", "busy", "bad", "neutral"]);
});

test("a stage lasts until the next or until now, and an outcome has no duration", () => {
  const timeline = [{ at: 10 }, { at: 13 }];
  const durations = (ended_at: number) =>
    listStages({ timeline, ended_at } as DeploymentView, 20).map((stage) => stage.durationS);
  deepEqual(durations(0), [3, 7]);
  deepEqual(durations(13), [3, null]);
});

test("a rehearsal advises against a deploy if it has failed or has found a risk", () => {
  const advises = (status: string, ...risks: object[]) => advisesAgainst({ status, risks } as DeploymentView);
  deepEqual([advises("rehearsed"), advises("failed"), advises("not rehearsed", {})], [false, true, true]);
});

test("a rehearsal that has found a risk does not look like one that has passed", () => {
  const describe = (status: string, ...kinds: string[]) =>
    describeStatus({ status, risks: kinds.map((kind) => ({ kind })) } as DeploymentView);
  const words = [
    describe("rehearsed"),
    describe("rehearsed", "long-lock", "loses-data"),
    describe("rehearsed", "long-lock"),
  ];
  deepEqual(words, ["rehearsed", "loses data", "has risks"]);
  deepEqual(words.map(toneOf), ["neutral", "bad", "bad"]);
  deepEqual(describe("healthy", "loses-data"), "healthy");
});

test("a risk that has grown or gone since it was shown has changed", () => {
  const shown = { id: "deletes-files:a_site", text: "Deletes 1 file." } as DeploymentView["risks"][number];
  const candidates = [[shown], [{ ...shown, text: "Deletes 9 files." }], []];
  deepEqual(
    candidates.map((current) => hasChangedRisk([shown], current)),
    [false, true, true],
  );
});

test("a long deployment log keeps its beginning and its end, and shows the gap", () => {
  const numbered = (...numbers: number[]) => numbers.map((number) => ({ number }) as LogLine);
  const lines = appendLines(numbered(1, 2, 3), numbered(4, 5, 9), 4);
  deepEqual(lines, numbered(1, 4, 5, 9));
  deepEqual(
    lines.map((_line, index) => countDropped(lines, index)),
    [0, 2, 0, 3],
  );
});

test("a plan names the files that it deletes and keeps", () => {
  const path = { path: "./site", volume: "a_site", deleted: ["x"], deleted_count: 3, kept: ["y"], kept_count: 1 };
  deepEqual(describeFiles(path as SentPathView), [
    "./site: deletes 3 files from a_site: x and 2 more",
    "./site: keeps 1 file of another source: y",
  ]);
});

test("log lines are merged by time, bounded and freed of escape sequences", () => {
  deepEqual(mergeLines([{ at: 1 }, { at: 3 }], [{ at: 2 }], 2), [{ at: 2 }, { at: 3 }]);
  equal(stripEscapes("\x1b[31mred\x1b]0;title\x07\u202e\t!"), "red\t!");
});

test("a plan differs if it changes other services, images or volumes, but not if only its forecast does", () => {
  const web = { id: "a.web", action: "change", image: "web@sha256:1", fields: [] };
  const plan = (changes: object) =>
    ({ services: [web], volumes: [], risks: [], sent_paths: [], ...changes }) as unknown as PlanView;
  const matches = (changes: object) => isSamePlan(plan({}), plan(changes));
  equal(matches({ revision: 9, services: [{ ...web, tasks_before: 2 }, { action: "unchanged" }] }), true);
  equal(matches({ services: [web, { ...web, id: "a.db", action: "remove" }] }), false);
  equal(matches({ services: [{ ...web, image: "web@sha256:2" }] }), false);
  equal(matches({ services: [{ ...web, fields: [{ key: "linked_revisions.db" }] }] }), true);
  equal(matches({ services: [{ ...web, fields: [{ key: "deploy.replicas" }] }] }), false);
  equal(matches({ volumes: [{ name: "data", action: "move" }] }), false);
  equal(matches({ risks: [{ id: "detaches-data:a_data" }] }), false);
  equal(matches({ sent_paths: [{ deleted: ["a"], deleted_count: 1 }] }), false);
});

test("a secret is encoded as UTF-8", () => deepEqual(encodeBase64("ä€\n"), Buffer.from("ä€\n").toString("base64")));

test("a route is added without touching the rest of the file", () => {
  const add = (service: string, port: number | null = null) =>
    addRoute(`services:\n    web:${service}\n    db: {image: db} # keep\n`, "web", "b.test", port)
      .replace("services:\n    web:", "")
      .replace("\n    db: {image: db} # keep\n", "");
  deepEqual(add("\n     mode: 0644 # octal"), "\n     mode: 0644 # octal\n     x-swarmlet:\n       ingress: b.test");
  deepEqual(add(" {image: web}", 81), ' {image: web, x-swarmlet: {"ingress":{"host":"b.test","port":81}}}');
  deepEqual(add(" {x-swarmlet: {ingress: a.test}}"), ' {x-swarmlet: {ingress: ["a.test","b.test"]}}');
  deepEqual(
    add("\n     x-swarmlet:\n      ingress:\n      - a.test\n     image: web"),
    "\n     x-swarmlet:\n      ingress:\n        - a.test\n        - b.test\n     image: web",
  );
});

test("a route keeps inherited settings, and is never added to other services", () => {
  const shared = "services:\n  a: &a\n    x-swarmlet: {sticky: true}\n  b:\n    <<: *a\n";
  deepEqual(
    addRoute(shared, "b", "b.test", null),
    `${shared}    x-swarmlet:\n      sticky: true\n      ingress: b.test\n`,
  );
  throws(() => addRoute(shared, "a", "a.test", null), /by hand/);
});

test("a backup is called tested only if it is whole and the services have started on it", () => {
  const tested = { is_complete: true, warning: "", test: { error: "", has_started_services: true } };
  const changes = [{}, { warning: "it is empty" }, { is_complete: false }, { test: null }];
  deepEqual(
    changes.map((change) => judgeSet({ ...tested, ...change } as never)),
    ["tested", "suspect", "missing", "not tested"],
  );
});

test("words are split as a shell splits them", () => {
  const words = ["web", "sh", "-c", `echo "it's" \\ $HOME`, ""];
  deepEqual(splitWords(words.map(quote).join("  ")), words);
  deepEqual(splitWords(String.raw`a\ b "c \"d\" \n"e`), ["a b", String.raw`c "d" \ne`]);
  deepEqual(["web 'open", 'web "open', "web \\"].map(splitWords), [null, null, null]);
});

test("a change of Git options sends only what differs, and a new token names where it goes", () => {
  const before = { ...fillGitForm(), url: "https://git.test/a/b", branch: "next", submodules: "a/c", ca: "PEM" };
  deepEqual(buildGitChange({ ...before, branch: "" }, before), {
    body: { token: null, forge_url: null, options: { branch: "" } },
    argumentText: " --branch ''",
  });
  const named = { url: before.url, submodules: ["a/c"], ca: "PEM" };
  deepEqual(buildGitChange({ ...before, token: "t" }, before).body, { token: "t", forge_url: null, options: named });
  deepEqual(buildGitChange({ ...before, removesToken: "1" }, before).body, { token: "", forge_url: null, options: {} });
  const changes = [{ url: "https://other.test/a/b" }, { submodules: "a/d" }, { ca: "X" }, { ca: "", submodules: "" }];
  deepEqual(
    changes.map((change) => widensTokenScope({ ...before, ...change }, before)),
    [true, true, true, false],
  );
});

test("templates whose names match come first, and their command shows no secret", () => {
  const templates = ["blog", "wiki", "shop"].map(
    (name) =>
      ({ id: `coolify/${name}`, name, description: name === "blog" ? "No Wiki" : "", tags: ["web"] }) as TemplateView,
  );
  deepEqual(
    searchTemplates(templates, "wiki").map(({ name }) => name),
    ["wiki", "blog"],
  );
  const settings = [
    { name: "KEY", is_secret: true },
    { name: "TITLE", is_secret: false },
  ] as TemplateSettingView[];
  equal(
    formatInstall("coolify/a;b", "", { stack: "a", domain: "", values: { KEY: "hush", TITLE: "$x" } }, settings),
    "swarmlet template install 'coolify/a;b' a --set KEY=VALUE --set 'TITLE=$x'",
  );
});

test("other nodes are offered as a destination only where there are any", () => {
  const offersNodes = (count: number) =>
    listDestinationKinds(count).some(([kind, , obstacle]) => kind === "nodes" && !obstacle);
  deepEqual([1, 2].map(offersNodes), [false, true]);
});

test("the overview counts only production, and lists previews too", () => {
  const services = [null, "preview", "rehearsal", "backup-test"].map(
    (purpose) => ({ purpose, status: "starting", mode: "replicated" }) as ServiceView,
  );
  deepEqual(services.map(isCounted), [true, false, false, false]);
  deepEqual(services.map(isTemporary), [false, false, true, true]);
});

test("a service that has finished or has no tasks counts neither as healthy nor as unhealthy", () => {
  const services = ["healthy", "succeeded", "scheduled", "asleep", "stopped", "warning", "new word"].map(
    (status) => ({ status, mode: "replicated" }) as ServiceView,
  );
  deepEqual(
    services.filter(shouldServe).map(({ status }) => status),
    ["healthy", "warning", "new word"],
  );
});

test("the timeline puts a snapshot below its deployment, and joins consecutive points in time", () => {
  const deployments = [
    { number: 2, created_at: 50 },
    { number: 1, created_at: 10 },
  ];
  const points = [
    { id: "p4", kind: "point", taken_at: 80 },
    { id: "b", kind: "backup", taken_at: 75 },
    { id: "p3", kind: "point", taken_at: 70 },
    { id: "s", kind: "snapshot", taken_at: 60, before_deployment: 2 },
    { id: "p2", kind: "point", taken_at: 55 },
    { id: "p1", kind: "point", taken_at: 20 },
    { id: "old", kind: "backup", taken_at: 5 },
  ];
  const entries = buildTimeline(deployments as never, points as never);
  deepEqual(
    entries.map((entry) => ("deployment" in entry ? entry.deployment.number : entry.points.map(({ id }) => id).join())),
    ["p4", "b", "p3", 2, "s", "p2,p1", 1, "old"],
  );
});

test("a repository has a web address unless its URL is of an unknown kind", () => {
  const urls = ["https://git.test:3000/a/b.git", "git@git.test:a/b.git", "ssh://git@git.test:22/a/b", "javascript:1"];
  deepEqual(urls.map(repositoryUrl), [
    "https://git.test:3000/a/b",
    "https://git.test/a/b",
    "https://git.test/a/b",
    undefined,
  ]);
});

test("held updates come first, applied ones last, and an unknown one is a warning", () => {
  const updates = ["done", "unknown", "available", "held"].map((status) => ({ status }) as UpdateView);
  deepEqual(
    sortUpdates(updates).map(({ status }) => status),
    ["held", "available", "unknown", "done"],
  );
  equal(toneOf("unknown"), "warn");
});

test("an update fixes no vulnerability only if it was scanned", () => {
  const describe = (fields: Partial<UpdateView>) =>
    describeFixes({ status: "available", fixes: null, ...fields } as UpdateView);
  equal(describe({}), "not scanned");
  equal(describe({ is_scanning: true }), "scanning");
  equal(describe({ status: "done" }), "–");
  equal(describe({ fixes: [] }), "none");
  equal(describe({ fixes: ["a", "b", "c"] }), "a, b and 1 more");
});

test("an update names its target, unless that is the same tag or is unknown", () => {
  const updates = [
    { current: "16", target: "17", kind: "major" },
    { current: "16", target: "16", kind: "digest" },
    { current: "16", target: "", kind: null },
  ] as UpdateView[];
  deepEqual(updates.map(describeVersions), ["16 → 17", "16 → new digest", "16"]);
});

test("an update is not offered while it has a waiting or running deployment", () => {
  const statuses = ["available", "failed", "held", "deploying"];
  deepEqual(
    statuses.filter((status) => isOffered({ status, can_apply: true } as UpdateView)),
    ["available", "failed"],
  );
  equal(isOffered({ status: "available", can_apply: false } as UpdateView), false);
});

test("the likeliest web server comes first, with the ports of all its files", () => {
  const base = `
x-app: &app {image: shop, expose: [8000, 53/udp]}
services:
  db: {image: "docker.io/library/postgres:17"}
  cache: {image: own, ports: ["127.0.0.1:6379:6379"]}
  empty:
  web: {<<: *app}
`;
  const override = "services: {web: {ports: [{target: 8000}, '80:${PORT:-3000}']}}";
  const targets = listRouteTargets([
    ["compose.yaml", base],
    ["override.yaml", override],
    ["broken.yaml", "services: {a: *unknown}"],
  ]);
  deepEqual(targets, [
    { name: "web", file: "compose.yaml", ports: ["8000", "${PORT:-3000}"], isDatabase: false },
    { name: "empty", file: "compose.yaml", ports: [], isDatabase: false },
    { name: "db", file: "compose.yaml", ports: [], isDatabase: true },
    { name: "cache", file: "compose.yaml", ports: ["6379"], isDatabase: true },
  ]);
});

test("only a value of one line loses its final line breaks", () => {
  deepEqual(["a\n\n", "a\nb\n", "a \n", "", "\n"].map(dropFinalBreaks), ["a", "a\nb\n", "a ", "", ""]);
  equal(describeWhitespace("a"), "");
  equal(describeWhitespace("a \n"), "It begins or ends with whitespace, which is stored too.");
});

test("unknown changes of variables are not reported as none", () => {
  const describe = (view: object) => describePendingChanges(view as Parameters<typeof describePendingChanges>[0]);
  equal(describe({ is_known: true, changes: [] }), "");
  equal(describe({ is_known: false, changes: [] }), "Changes of the stored variables may not be deployed.");
  equal(
    describe({ is_known: true, changes: [{ name: "A", action: "unset" }] }),
    "1 change is not deployed: A (removed).",
  );
});

test("an error names the visible control of its field, by its label", () => {
  const fields = [
    { label: "Bucket", path: "access.url" },
    { label: "Server", path: "access.url" },
    { label: "Files", path: "options.files" },
    { label: "Kind" },
  ];
  const blame = (field: string) =>
    findBlame(fields, (index) => index > 0, { title: "", status: 422, detail: "", cause: "it is too long", field });
  deepEqual(blame("access.url"), { index: 1, remark: "It is too long.", message: "Server: it is too long" });
  equal(blame("options.files.0")?.index, 2);
  equal(blame("options.files_max"), undefined);
});

test("an attempt is undone until a later release runs or waits", () => {
  const find = (...deployments: object[]) => findUndoneAttempt(deployments as DeploymentView[])?.number;
  const failed = { number: 2, status: "rolled back" };
  const rollback = { number: 3, status: "healthy", rollback_to: 1, is_current: true };
  equal(find({ number: 4, status: "failed", is_only_rehearsal: true }, rollback, failed), 2);
  equal(find({ number: 4, status: "held" }, rollback, failed), undefined);
  equal(find({ number: 4, status: "healthy", is_current: true }, failed), undefined);
});

test("an outage is one problem, with the nodes and services that it covers", () => {
  const outage = {
    has_quorum: true,
    nodes: ["b"],
    down: ["shop.web"],
    degraded: [],
    blocked: [],
    problem: "b is down.",
  };
  const findings = ["b", "shop.web", "blog.web"].map((subject) => ({ subject, verdict: "fails", affects: [] }));
  const nodes = [{ id: "1", name: "b", liveness: "dead" }] as NodeView[];
  const problems = listProblems(findings as unknown as FailureCauseView[], [outage.problem], [], nodes, [], outage);
  deepEqual(
    problems.map(({ subject, verdict }) => [subject, verdict]),
    [
      ["", "b is down."],
      ["blog.web", "fails"],
    ],
  );
});
