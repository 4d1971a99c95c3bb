// The page at /. Event content is only ever assigned to textContent, so it cannot become markup.
import { read } from "./v1/client.js";

const MAX_ROWS = 200;
const MAX_VALUE_CHARS = 2_000;
const LOOPBACK = ["localhost", "127.0.0.1", "[::1]"];

const element = (id) => document.getElementById(id);
const query = new URLSearchParams(location.search);
const hues = new Map();
let token, stream, live;
let position = query.get("start") ?? "now";
let pending = [];
let count = 0;
let paused = false;

/** Returns the relays to try. A link may name others only on this host, because they receive the token. */
function relays() {
  const isNear = (relay) => {
    const host = URL.canParse(relay) && new URL(relay).hostname;
    return host === location.hostname || (LOOPBACK.includes(host) && LOOPBACK.includes(location.hostname));
  };
  const named = query.getAll("relay").filter(isNear);
  return named.length ? named : [new URL(".", location.href).href];
}

function showError(message) {
  element("error").textContent = message;
  element("error").hidden = !message;
}

function showState(state, text) {
  element("state").dataset.state = state;
  element("state").textContent = text;
}

function showStatus({ state, relay, lagS, reason }) {
  if (state === "closed") return;
  const host = new URL(relay).host;
  if (state === "connecting") showState(state, `Connecting to ${host}${reason ? ` (${reason})` : ""}`);
  else if (lagS) showState("lagging", `Connected to ${host}, which lags by ${lagS} s`);
  else showState(state, `Connected to ${host}`);
}

function valueText(event) {
  if (event.lost) return `Deleted from Kafka: offsets ${event.first_offset} to ${event.last_offset} of ${event.kafka_topic}`;
  if (event.encoding === "none") return "(no value)";
  if (event.encoding === "base64") return `(base64) ${event.value}`;
  return event.text;
}

function timeText(ms) {
  const time = new Date(ms);
  if (Number.isNaN(time.getTime())) return "";
  return `${time.toTimeString().slice(0, 8)}.${String(time.getMilliseconds()).padStart(3, "0")}`;
}

function rowOf(event) {
  const row = document.createElement("tr");
  const cell = (className, text) => Object.assign(row.insertCell(), { className, textContent: text ?? "" });
  const value = valueText(event);
  if (hues.size > 1_000) hues.clear();
  if (!hues.has(event.topic)) hues.set(event.topic, (250 + 255 * hues.size) % 360);
  row.classList.toggle("lost", Boolean(event.lost));
  cell("number", event.g ?? "live");
  cell("topic", event.topic).style.setProperty("--hue", hues.get(event.topic));
  cell("number optional", event.n);
  cell("time optional", timeText(event.timestamp_ms));
  cell("key optional", (event.key?.base64 ?? event.key)?.slice(0, MAX_VALUE_CHARS));
  cell("value", value.length > MAX_VALUE_CHARS ? `${value.slice(0, MAX_VALUE_CHARS)}…` : value);
  return row;
}

function render() {
  const rows = element("events");
  rows.prepend(...pending.splice(0).slice(-MAX_ROWS).reverse().map(rowOf));
  while (rows.childElementCount > MAX_ROWS) rows.lastElementChild.remove();
  const shown = stream?.position ?? (position.includes("/") ? position : "none");
  if (element("position").textContent !== shown) element("position").textContent = shown;
  element("count").textContent = `${count.toLocaleString("en")} event${count === 1 ? "" : "s"} received`;
  element("empty").hidden = rows.childElementCount > 0;
}

function chosenTopics() {
  if (!element("picker").hidden) return [...element("picker").querySelectorAll(":checked")].map((box) => box.value);
  const names = element("names").value.split(",").map((name) => name.trim()).filter(Boolean);
  return names.length ? names : null;
}

function disconnect() {
  position = stream?.bookmark ?? position;
  stream?.close();
  stream = undefined;
}

async function connect() {
  const topics = chosenTopics();
  const where = element("where").value.trim() || null;
  paused = false;
  element("pause").textContent = "Pause";
  showError("");
  if (topics?.length === 0) return showState("paused", "Choose a topic");
  const request = { topics, where, start: position, live, token };
  const own = read(relays(), { ...request, onLost: "skip", shuffle: false, onStatus: showStatus });
  stream = own;
  try {
    for await (const event of own) {
      count += 1;
      if (pending.push(event) > 2 * MAX_ROWS) pending = pending.slice(-MAX_ROWS);
    }
  } catch (error) {
    disconnect();
    showState("closed", "Disconnected");
    showError(error.message);
    if (error.code === "unauthorized") askForToken();
  }
}

function apply() {
  disconnect();
  const start = element("start").value;
  if (start !== "here") {
    position = start === "minute" ? new Date(Date.now() - 60_000).toISOString() : start;
    [pending, count, element("start").value] = [[], 0, "here"];
    element("events").replaceChildren();
  }
  connect();
}

function askForToken() {
  showState("paused", "A token is required");
  element("request").hidden = true;
  element("login").hidden = false;
  element("token").focus();
}

function showForm(info) {
  const wanted = element("picker").querySelector("input") ? chosenTopics() : query.getAll("topic");
  live = info.live && query.get("live") !== "false";
  element("domain").textContent = info.domain;
  element("picker").hidden = !info.topics?.length;
  element("names-label").hidden = !element("picker").hidden;
  element("names").value ||= wanted?.join(", ") ?? "";
  element("where").value ||= query.get("where") ?? info.where ?? "";
  element("picker").querySelectorAll("label").forEach((label) => label.remove());
  for (const topic of info.topics ?? []) {
    const checked = !wanted?.length || wanted.includes(topic);
    const label = document.createElement("label");
    label.append(Object.assign(document.createElement("input"), { type: "checkbox", value: topic, checked }), topic);
    element("picker").append(label);
  }
  element("login").hidden = true;
  element("request").hidden = false;
}

async function start() {
  try {
    const response = await fetch("v1/info", { headers: token ? { Authorization: `Bearer ${token}` } : {} });
    const body = await response.json();
    if (response.status === 401) {
      showError(token ? body.message : "");
      return askForToken();
    }
    if (!response.ok) throw new Error(`${body.message}. ${body.remedy}`);
    showForm(body);
  } catch (error) {
    showState("closed", "Disconnected");
    return showError(error.message);
  }
  connect();
}

element("login").onsubmit = (event) => {
  event.preventDefault();
  token = element("token").value.trim();
  element("token").value = "";
  start();
};
element("request").onsubmit = (event) => {
  event.preventDefault();
  apply();
};
element("picker").onchange = element("start").onchange = apply;
element("pause").onclick = () => {
  if (paused) return connect();
  disconnect();
  paused = true;
  element("pause").textContent = "Resume";
  showState("paused", "Paused");
};
element("events").onclick = ({ target }) => target.closest("tr")?.classList.toggle("open");
setInterval(render, 100);
start();
