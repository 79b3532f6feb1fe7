"use strict";

const POLL_MS = 400;
// `prefix`, `key` and `namespace` are percent-encoded, as the server sends them. `after` and `until` are the timeline's revisions.
const START = {
  prefix: "", key: "", at: "", range: "", after: "", until: "", command: "undelete", name: "", older: "", namespace: "",
  deletionsOffset: 0, treeOffset: 0, planOffset: 0,
};
const ESCAPE_OR_RESERVED = /\\x([\da-f]{2})|\\u\{((?:10|[\da-f])?[\da-f]{1,4})\}|\\([0nrt\\'"])|[^\w/.-]/gu;
const CONTROLS = { 0: "\0", n: "\n", r: "\r", t: "\t" };

// The fragment is a token, which netsy ui prints, or else a view.
const hasToken = () => /^#\w+$/.test(location.hash);

// The token leaves the address bar, so that a bookmark, a screenshot or a shared address does not have it.
if (hasToken()) {
  sessionStorage.setItem("token", location.hash.slice(1));
  history.replaceState(null, "", location.pathname + (sessionStorage.getItem("shared") ?? ""));
  sessionStorage.removeItem("shared");
}
const token = sessionStorage.getItem("token") ?? "";
// A shared view waits in this tab for the address with the token.
if (!token) sessionStorage.setItem("shared", location.hash);

function viewOfAddress() {
  if (!location.hash) return opening;
  const given = new URLSearchParams(location.hash.slice(1));
  // Other text could add parameters to a request.
  const read = (name, initial) => {
    const text = given.get(name) ?? initial;
    if (typeof initial === "number") return Math.max(0, parseInt(text, 10) || 0);
    return ["at", "name"].includes(name) || !/[&#]/.test(text) ? text : initial;
  };
  return Object.fromEntries(Object.entries(START).map(([name, initial]) => [name, read(name, initial)]));
}

function addressOf(view) {
  const changed = new URLSearchParams(Object.entries(view).filter(([name, value]) => value !== START[name])).toString();
  return `${location.pathname}#${changed.replaceAll("%2F", "/") || "at="}`;
}

// What an address without a view shows. It stays out of the address, so that a reload opens on a newer deletion.
let opening = START;
let view;
// The response to `status` for the history that the page shows.
let source;
// By panel: its latest request's path, and the controller that aborts it.
const requests = new Map();

const byId = id => document.getElementById(id);
const present = children => children.flat().filter(Boolean);

// Strings become text nodes. Nothing on this page is parsed as HTML.
function element(tag, className, ...children) {
  const made = document.createElement(tag);
  if (className) made.className = className;
  made.append(...present(children));
  return made;
}

function button(className, text, action) {
  const made = element("button", className, text);
  made.addEventListener("click", action);
  return made;
}

const notice = (kind, ...children) => element("p", `notice ${kind}`, ...children);
const number = value => value.toLocaleString("en-US");
const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
// With milliseconds, as netsy prints times: without them, a change's time would be a point before that change.
const clock = ms => new Date(ms).toISOString();
const moment = at => `revision ${at.revision} (${at.time})`;

function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return power ? `${(bytes / 1024 ** power).toFixed(1)} ${"KMGT"[power - 1]}iB` : `${bytes} B`;
}

// The percent-encoded bytes of a key that is written as the page prints it: escaped, and perhaps quoted or cut.
function idOf(printed) {
  const percent = byte => `%${byte.toString(16).padStart(2, "0").toUpperCase()}`;
  const encoded = text => Array.from(new TextEncoder().encode(text), percent).join("");
  const bare = printed.replace(/^"(.*)"$/, "$1").replace(/…$/, "");
  return bare.replace(ESCAPE_OR_RESERVED, (whole, byte, codePoint, letter) => {
    if (byte) return `%${byte}`;
    if (codePoint) return encoded(String.fromCodePoint(parseInt(codePoint, 16)));
    return encoded(CONTROLS[letter] ?? letter ?? whole);
  });
}

async function api(path, options) {
  const response = await fetch(`api/${path}`, { ...options, headers: { Authorization: `Bearer ${token}` } }).catch(() => {
    throw new Error("netsy ui does not respond: start it again, and open the address that it prints");
  });
  const body = await response.json().catch(() => ({ error: `netsy ui responded with status ${response.status}` }));
  if (body.error && !body.phase) throw new Error(body.error);
  return body;
}

function progress(status, started) {
  const bytes = status.bytes ? `${size(status.bytes)}, ` : "";
  return notice("busy", `${status.step || "working"}: ${bytes}${Math.round((Date.now() - started) / 1000)} s`);
}

// Shows a route's response in a panel, unless the panel has it already. Without a path, `draw` gets nothing.
async function fill(id, path, draw) {
  if (requests.get(id)?.path === path) return;
  requests.get(id)?.controller.abort();
  const [panel, controller, started] = [byId(id), new AbortController(), Date.now()];
  requests.set(id, { path, controller });
  panel.setAttribute("aria-busy", "true");
  // The old plan's command must not be copied for the new selection.
  if (id === "plan") panel.querySelector("#copy")?.remove();
  let children;
  const timer = setInterval(async () => {
    const status = id === "plan" ? await api("status").catch(() => ({})) : {};
    if (children || controller.signal.aborted) return;
    panel.querySelector(".busy")?.remove();
    panel.prepend(progress(status, started));
  }, 2 * POLL_MS);
  try {
    children = draw(path && (await api(path, { signal: controller.signal })));
  } catch (error) {
    children = [notice("bad", error.message)];
  }
  clearInterval(timer);
  if (controller.signal.aborted) return;
  panel.replaceChildren(...present(children));
  panel.setAttribute("aria-busy", "false");
}

// A step that the browser's Back button undoes.
function go(change) {
  view = { ...view, planOffset: 0, ...change };
  history.pushState(null, "", addressOf(view));
  render();
}

const openPrefix = prefix => go({ prefix, key: "", treeOffset: 0 });
function openKey(key, change = {}) {
  go({ key, older: "", ...change });
  byId("versions-section").scrollIntoView({ block: "nearest" });
}
function openPlan({ command, at }) {
  go({ command, at, range: "" });
  byId("plan-section").scrollIntoView({ block: "nearest" });
}
const viewOfDeletion = row => ({
  at: row.before.revision, range: row.range, key: row.is_key ? row.id : "", prefix: row.is_key ? "" : row.id,
  command: "undelete", older: "", treeOffset: 0,
});
const goTo = at => go({ at, range: "", treeOffset: 0 });
function goToLatest() {
  goTo("");
  load("reload");
}

// For a list that may lack what is only in older history.
function olderOffer() {
  if (!source.has_older) return null;
  const start = element("p", "soft", `The page has read only from ${moment(source.first)}.`);
  return element("div", "tools", start, button("", "Read older history", () => load("reload?older")));
}

function render() {
  const scope = view.key ? `key=${view.key}` : `prefix=${view.prefix}`;
  const at = `at=${encodeURIComponent(view.at)}`;
  byId("point").value = view.at;
  byId("command").value = view.command;
  byId("name").value = view.name;
  // The fragments are not sent. They redraw a panel whose highlight has moved.
  fill("deletions", `deletions?namespace=${view.namespace}&offset=${view.deletionsOffset}#${scope}&${view.range}`, drawDeletions);
  fill("search", view.name && `search?text=${idOf(view.name)}`, drawSearch);
  fill("timeline", `timeline?prefix=${view.prefix}&after=${view.after}&until=${view.until}#${at}`, drawTimeline);
  fill("tree", `tree?prefix=${view.prefix}&${at}&offset=${view.treeOffset}#${view.key}`, drawTree);
  fill("plan", view.at && `plan?${scope}&${at}&range=${view.range}&command=${view.command}&offset=${view.planOffset}`, drawPlan);
  fill("versions", view.key && `versions?key=${view.key}&until=${view.older}`, drawVersions);
}

function pager(page, field) {
  const offset = view[field];
  if (!offset && page.total <= page.page_size) return null;
  const turn = (text, to) => Object.assign(button("", text, () => go({ [field]: to })), { disabled: to < 0 || to >= page.total });
  const range = `${number(offset + 1)} to ${number(offset + page.rows.length)} of ${number(page.total)}`;
  return element("div", "tools", element("p", "soft", range), turn("Previous", offset - page.page_size), turn("Next", offset + page.page_size));
}

function drawDeletions(page) {
  const options = [{ id: "", text: "All namespaces" }, ...page.namespaces].map(({ id, text }) => new Option(text, id));
  byId("namespace").replaceChildren(...options);
  Object.assign(byId("namespace"), { value: view.namespace, hidden: !page.namespaces.length && !view.namespace });
  if (!page.total) {
    const finding = view.namespace ? "no deletion in this namespace" : "only routine deletes, such as those of leased keys and controllers";
    return [element("p", "soft", `This part of the history has ${finding}.`), olderOffer()];
  }
  const rows = page.rows.map(row => {
    const own = viewOfDeletion(row);
    const isChosen = ["range", "key", "prefix"].every(name => own[name] === view[name]);
    const what = button("link", `${count(row.keys, "key")} ${row.place}`, () => go(own));
    const cause = element("span", "soft", row.cause && ` ${row.cause}`);
    return element("tr", isChosen ? "chosen" : "", element("td", "", row.before.time), element("td", "", what, cause));
  });
  return [element("table", "", element("tbody", "", rows)), pager(page, "deletionsOffset")];
}

function drawSearch(found) {
  if (!found) return [element("p", "soft", "Finds the keys, deleted or not, that have every word. Name a Kubernetes object as for kubectl.")];
  // The point of an earlier selection has nothing to do with this key.
  const open = row => openKey(row.id, { at: "", range: "", ...row.undo });
  const link = row => button(`link key ${row.exists ? "" : "gone"}`, row.text, () => open(row));
  const rows = found.rows.map(row => element("tr", "", element("td", "", link(row))));
  const none = source.has_older ? "No key in the newest part of the history has these words." : "No key has these words.";
  return [
    rows.length ? element("div", "scroll", element("table", "", element("tbody", "", rows))) : element("p", "", none),
    found.has_more ? element("p", "soft", `These are the first ${rows.length}: add a word.`) : olderOffer(),
  ];
}

function drawTimeline({ text, start_ms, column_ms, columns }) {
  const name = element("code", "", text || "all keys");
  const whole = view.after && button("", "Show all", () => go({ after: "", until: "" }));
  const used = columns.filter(column => column.puts || column.deletes);
  const pointOf = column => column.before_deletes ?? column.before;
  const chosen = used.find(column => pointOf(column) === view.at);
  fill("bar", chosen ? `changes?prefix=${view.prefix}&after=${chosen.before}&until=${chosen.last}` : "", drawBar);
  if (!used.length) return [element("div", "tools", element("p", "soft", "No change of ", name, " in this range."), whole)];
  const timeOf = column => clock(start_ms + columns.indexOf(column) * column_ms);
  const describe = column => `${timeOf(column)}: ${count(column.puts, "put")}, ${count(column.deletes, "delete")}`;
  // Each kind has its own scale, or steady puts would flatten a mass deletion.
  const peak = kind => Math.max(...used.map(column => column[kind]));
  const sum = kind => used.reduce((total, column) => total + column[kind], 0);
  const bars = columns.map(column => {
    const made = button(column === chosen ? "chosen" : "", "", () => goTo(pointOf(column)));
    made.title = describe(column);
    made.disabled = !used.includes(column);
    for (const kind of ["puts", "deletes"].filter(kind => column[kind])) {
      made.appendChild(element("span", kind)).style.height = `${(48 * column[kind]) / peak(kind)}%`;
    }
    return made;
  });
  const legend = (kind, side, noun) => element("span", side, `${count(sum(kind), noun)}, up to ${number(peak(kind))} a bar`);
  return [
    element("div", "scale", name, element("span", "", legend("puts", "up", "put"), " · ", legend("deletes", "down", "delete"))),
    element("div", "chart", bars),
    element("div", "scale", element("span", "", clock(start_ms)), element("span", "", clock(start_ms + columns.length * column_ms))),
    element(
      "div",
      "tools",
      element("p", "soft", chosen ? describe(chosen) : "Click a bar to see its changes, and to go to the point before its first delete or put."),
      chosen && button("", "Zoom in", () => go({ after: chosen.before, until: chosen.last })),
      whole,
      view.at && button("", "Latest", goToLatest),
    ),
  ];
}

const actionOf = row => ["delete", "create"][row.version] ?? "update";

function drawBar(changes) {
  if (!changes) return [];
  const rows = changes.rows.map(row => {
    const key = element("td", "", button("link key", row.text, () => openKey(row.id)));
    return element("tr", "", element("td", actionOf(row), actionOf(row)), key);
  });
  return [
    element("div", "scroll", element("table", "", element("tbody", "", rows))),
    changes.total > rows.length && element("p", "soft", `and ${number(changes.total - rows.length)} more: zoom in`),
  ];
}

function drawTree(tree) {
  const path = tree.path.map(part => button("link key", part.text, () => openPrefix(part.id)));
  const rows = tree.rows.map(row => {
    const name = element("td", "", button("link key", row.text, () => (row.is_key ? openKey : openPrefix)(row.id)));
    name.style.setProperty("--share", `${(100 * row.bytes) / Math.max(tree.bytes, 1)}%`);
    const cells = [row.keys ? size(row.bytes) : "", row.keys ? number(row.keys) : "", row.absent ? number(row.absent) : ""];
    const className = `${row.keys ? "" : "gone"} ${row.is_key && row.id === view.key ? "chosen" : ""}`;
    return element("tr", className, name, cells.map(text => element("td", "", text)));
  });
  const head = element("tr", "", ["Name", "Size", "Keys", "Absent"].map(text => element("th", "", text)));
  head.lastChild.title = "Keys that exist only at other points";
  return [
    element("p", "", button("link", "All keys", () => openPrefix("")), path.length && " › ", path),
    element("p", "soft", `${count(tree.keys, "key")}, ${size(tree.bytes)} at ${moment(tree.at)}`),
    tree.total
      ? element("table", "", element("thead", "", head), element("tbody", "", rows))
      : element("p", "", "No key in this part of the history starts with this."),
    !tree.total && olderOffer(),
    pager(tree, "treeOffset"),
  ];
}

function drawPlan(plan) {
  if (!plan) return [element("p", "soft", "Choose a deletion, a version of a key, or a point before the mistake and the prefix to bring back.")];
  const counts = ["create", "update", "delete"].filter(action => plan[action]).map(action => `${action} ${count(plan[action], "key")}`);
  const rows = plan.rows.map(row => {
    const key = element("td", "", button("link key", row.text, () => openKey(row.id)), element("span", "soft", row.reason && ` ${row.reason}`));
    return element("tr", "", element("td", row.action, row.action), key);
  });
  const command = plan.command && element("pre", "", plan.command);
  const copy = button("", "Copy", async () => {
    getSelection().selectAllChildren(command);
    copy.textContent = await navigator.clipboard.writeText(plan.command).then(() => "Copied", () => "Selected: copy it now");
  });
  copy.id = "copy";
  return [
    element("p", "", `To ${moment(plan.at)}: `, element("strong", "", counts.join(", ") || "nothing to write"), "."),
    plan.resources.length && element("p", "soft", plan.resources.map(({ text, keys }) => `${text}: ${number(keys)}`).join(", ")),
    plan.transient && element("p", "soft", `It skips ${count(plan.transient, "key")} that Kubernetes' controllers write, such as Pods and Events.`),
    plan.refusal && notice("bad", plan.refusal, " ", plan.earlier && button("link", `Go to revision ${plan.earlier}`, () => goTo(plan.earlier))),
    plan.warnings.map(warning => notice("", warning)),
    command,
    command && element("div", "tools", element("p", "soft", "It plans again on the running cluster, and asks before it writes."), copy),
    rows.length && element("div", "scroll", element("table", "", element("tbody", "", rows))),
    pager(plan, "planOffset"),
  ];
}

function drawDifference({ place, before, after }) {
  const side = (className, mark, text) => text !== null && element("code", className, `${mark} ${text}`);
  return element("div", "difference", place && element("code", "soft", place), side("removed", "-", before), side("added", "+", after));
}

function drawVersion(row, position) {
  const value = element("pre");
  value.hidden = true;
  const path = `value?key=${view.key}&until=${row.revision}`;
  const toggle = async () => {
    value.textContent = await api(path).then(
      ({ text, is_cut }) => (is_cut ? `${text}\n… for the whole value, use netsy get` : text),
      error => error.message,
    );
    value.hidden = !value.hidden;
  };
  const facts = row.version
    ? [row.kind, row.manager && `manager ${row.manager}`, row.is_encrypted && "encrypted by Kubernetes", size(row.bytes), row.lease && `lease ${row.lease}`]
    : [];
  const minor = row.differences.filter(difference => difference.is_minor);
  const action = actionOf(row);
  const isNewest = position === 0 && !view.older;
  // A key is undone by giving it an earlier value.
  const undo = isNewest || action === "delete" ? "Undo this change" : "Undo this and later changes";
  return element(
    "div",
    "version",
    element(
      "div",
      "tools",
      element("strong", action, action),
      element("p", "", moment(row)),
      row.version && !row.is_hidden && button("link", "Value", toggle),
    ),
    element("div", "soft", present([row.cause, facts, row.is_hidden && row.version && "hidden without --show-secrets"]).join(", ")),
    row.differences.filter(difference => !difference.is_minor).map(drawDifference),
    minor.length && element("details", "", element("summary", "", `${count(minor.length, "field")} of status or bookkeeping`), minor.map(drawDifference)),
    row.more_differences && element("p", "soft", `and ${number(row.more_differences)} more`),
    value,
    element(
      "div",
      "tools",
      row.undo && button("", undo, () => openPlan(row.undo)),
      row.revert && !isNewest && button("", "Revert to this version", () => openPlan(row.revert)),
    ),
  );
}

function drawVersions(versions) {
  if (!versions) return [element("p", "soft", "Choose a key to see its versions and what changed in each.")];
  return [
    element("p", "", element("code", "", versions.text)),
    element("div", "scroll", versions.rows.map(drawVersion)),
    element(
      "div",
      "tools",
      view.older && button("", "Newest", () => go({ older: "" })),
      versions.next && button("", "Older", () => go({ older: versions.next })),
    ),
    !versions.next && olderOffer(),
  ];
}

// Has the bucket read again through the route `reload`, unless that is under way, and waits for it.
async function load(reload) {
  const [notices, started] = [byId("notices"), Date.now()];
  byId("main").hidden = byId("reload").hidden = byId("older").hidden = true;
  requests.forEach(request => request.controller.abort());
  requests.clear();
  try {
    await api(reload, { method: "POST" });
    let status;
    while ((status = await api("status")).phase === "loading") {
      notices.replaceChildren(progress(status, started));
      await new Promise(resolve => setTimeout(resolve, POLL_MS));
    }
    byId("reload").hidden = false;
    if (status.error) throw new Error(status.error);
    source = status;
    byId("older").hidden = !status.has_older;
    byId("cluster").textContent = status.cluster;
    byId("source").textContent = `${status.bucket}, ${moment(status.first)} to ${moment(status.last)}\nRead at ${status.read_at}`;
    notices.replaceChildren(...status.warnings.map(warning => notice("", warning)));
    const [latest] = (await api("deletions")).rows;
    opening = { ...START, ...(latest && viewOfDeletion(latest)) };
    view = viewOfAddress();
    byId("main").hidden = false;
    render();
  } catch (error) {
    notices.replaceChildren(notice("bad", error.message));
  }
}

function onSubmit(id, action) {
  byId(`${id}-form`).addEventListener("submit", event => {
    event.preventDefault();
    action(byId(id).value);
  });
}

onSubmit("point", text => (/^\s*(latest|now|)\s*$/i.test(text) ? goToLatest() : goTo(text.trim())));
onSubmit("prefix", text => openPrefix(idOf(text)));
onSubmit("name", text => go({ name: text.trim() }));
byId("command").addEventListener("change", event => go({ command: event.target.value }));
byId("namespace").addEventListener("change", event => go({ namespace: event.target.value, deletionsOffset: 0 }));
byId("reload").addEventListener("click", () => load("reload"));
byId("older").addEventListener("click", () => load("reload?older"));
addEventListener("popstate", () => {
  // Opening a new address of the same port changes only the fragment.
  if (hasToken()) return location.reload();
  view = viewOfAddress();
  if (!byId("main").hidden) render();
});
load("reload");
