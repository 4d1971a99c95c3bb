/**
 * The JavaScript client of totalorder's relays, for browsers and Node. It has no dependencies.
 *
 *   const stream = read(["wss://relay-1.example", "wss://relay-2.example"], { topics: ["orders"] });
 *   for await (const event of stream) show(event);
 *
 * The stream checks that each frame follows the last, and resumes at another relay from its position.
 */

const MAX_LAG_S = 5;
const CONNECT_MS = 5_000;
const PROBE_MS = 2_000;
const START_MS = 35_000;
const SILENT_HEARTBEATS = 2.5;
// A WebSocket cannot be paused. With this much undelivered text the stream disconnects, and resumes when it is drained.
const MAX_BUFFERED_CHARS = 8 * 2 ** 20;
const MAX_FRAME_CHARS = 256 * 2 ** 20;
const POSITION = /^([^/]+\/[^/]+)\/\d+(~[^/]+)?$/;
// A bookmark is a position with a witness, which lets a relay detect that Kafka was restored from a backup.
const WITNESS = /_([0-9a-f]+\.[0-9a-f]+)(?=~|$)/;
const bookmarkOf = (position, witness) => (witness ? position.replace(/~|$/, (rest) => `_${witness}${rest}`) : position);

/** An error that ends a stream. `code` is one of the protocol's error codes, or "events_lost". */
export class RelayError extends Error {
  constructor(code, message, remedy = "") {
    super(remedy ? `${message}. ${remedy}` : message);
    this.name = "RelayError";
    this.code = code;
  }
}

/**
 * Reads events in the domain's order.
 *
 * @param {string | string[]} relays The addresses of one or more relays (ws, wss, http or https).
 * @param {object} [options]
 * @param {string[]} [options.topics] The topics. Default: all topics of the domain.
 * @param {string} [options.where] A content filter, which the relay applies.
 * @param {string | Date} [options.start] "now" (the default), "earliest", a position or a time.
 * @param {boolean} [options.live] Whether to receive events before their stamps, from relays that run with --live.
 *   Events then have a `position`, and no `g` or `n`.
 * @param {string | (() => string | Promise<string>)} [options.token] A function is called for each connection.
 * @param {"fail" | "skip"} [options.onLost] "skip" delivers `{lost: true}` in place of deleted events.
 * @param {(digits: string) => any} [options.bigInteger] Converts the integers in `event.value` that a Number would
 *   round: `BigInt` or `String`. `event.text` always has the exact text.
 * @param {number} [options.outageTimeoutMs] How long to retry when no relay serves the stream. Default: for ever.
 * @param {boolean} [options.shuffle] Whether to start at a random relay (the default) or at the first.
 * @param {(status: {state: string, relay: string, lagS: number, reason: string}) => void} [options.onStatus]
 *   Called when the state ("connecting", "connected" or "closed"), the relay or its lag changes.
 * @param {typeof WebSocket} [options.WebSocket] For versions of Node that have no global WebSocket.
 */
export function read(relays, options = {}) {
  return new Stream(relays, options);
}

const OPTIONS = [
  "topics", "where", "start", "live", "token", "onLost", "bigInteger", "outageTimeoutMs", "shuffle", "onStatus",
  "WebSocket",
];

function checkOptions(options, allowed) {
  // A misspelled `topics` or `where` would silently widen the request.
  const unknown = Object.keys(options).find((name) => !allowed.includes(name));
  if (unknown) throw new TypeError(`Unknown option: ${unknown}. Use ${allowed.join(", ")}`);
}

function endpoint(relay) {
  const url = new URL(relay, globalThis.location?.href);
  const scheme = { "http:": "ws:", "https:": "wss:", "ws:": "ws:", "wss:": "wss:" }[url.protocol];
  if (!scheme) throw new TypeError(`Invalid relay address: ${relay}. Use a URL such as ws://127.0.0.1:8470`);
  return `${scheme}//${url.host}${url.pathname.replace(/\/+$/, "")}/v1/stream`;
}

function isInOrder({ after, through, events }) {
  let least = after + 1;
  for (const event of events) {
    if (!(least <= event.g && event.g <= through)) return false;
    least = event.lost ? event.g : event.g + 1;
  }
  return Number.isSafeInteger(through) && through >= after;
}

/** Returns the end of a frame that follows the position `after`, and gives each event its position. Otherwise null. */
function follow(frame, after, order) {
  if (frame.type === "live") {
    const isOwn = (position) => POSITION.exec(position)?.[1] === order;
    const positions = [after, ...frame.events.filter((event) => !event.lost).map((event) => event.position)];
    const isNew = new Set(positions).size === positions.length;
    return frame.after === after && isNew && [...positions, frame.through].every(isOwn) ? frame.through : null;
  }
  if (frame.type !== "events" || `${order}/${frame.after}` !== after || !isInOrder(frame)) return null;
  for (const event of frame.events) event.position = `${order}/${event.g}`;
  return `${order}/${frame.through}`;
}

/** Returns the index of the quote that closes the JSON string whose opening quote is at `index`. */
function stringEnd(json, index) {
  for (index += 1; index < json.length && json[index] !== '"'; index++) if (json[index] === "\\") index++;
  return index;
}

/** Returns the source text of each event's `value` in a valid events frame. JSON.parse keeps only rounded numbers. */
function valueSources(json) {
  const sources = [];
  let [depth, event, start] = [0, 0, 0];
  for (let index = json.indexOf('"events":'); depth >= 0 && index < json.length; index++) {
    const char = json[index];
    if (char === '"') {
      if (depth === 2 && json.startsWith('"value":', index)) start = index + '"value":'.length;
      index = stringEnd(json, index);
    } else if (char === "{" || char === "[") {
      depth += 1;
    } else if (char === "," || char === "}" || char === "]") {
      if (depth === 2 && start) [sources[event], start] = [json.slice(start, index).trim(), 0];
      if (char !== "," && --depth === 1) event += 1;
      if (depth === 0) break;
    }
  }
  return sources;
}

/** Returns the text that an event's value has in Kafka, or null. `source` returns the JSON text from the frame. */
function storedText(event, source) {
  if (event.lost || event.encoding) return event.encoding === "text" ? event.value : null;
  if (!event.value_base64) return source();
  return new TextDecoder().decode(Uint8Array.from(atob(event.value_base64), (char) => char.charCodeAt(0)));
}

/** Parses valid JSON, and passes the digits of each integer that a Number would round to `convert`. */
function parseExactly(json, convert) {
  const mark = `integer${Math.random()}:`; // Such integers pass through JSON.parse as strings with this prefix.
  const token = /"|[-\d][-+.\deE]*/g;
  let [marked, copied] = ["", 0];
  for (let match; (match = token.exec(json)); ) {
    if (match[0] === '"') {
      token.lastIndex = stringEnd(json, match.index) + 1;
    } else if (/^-?\d+$/.test(match[0]) && !Number.isSafeInteger(Number(match[0]))) {
      marked += `${json.slice(copied, match.index)}"${mark}${match[0]}"`;
      copied = token.lastIndex;
    }
  }
  const isMarked = (value) => typeof value === "string" && value.startsWith(mark);
  return JSON.parse(marked + json.slice(copied), (_, value) => (isMarked(value) ? convert(value.slice(mark.length)) : value));
}

class Stream {
  #options;
  #relays;
  #order = null; // a position without its last part
  #delivered = null; // the position up to which the application has all events
  #received = null; // the position up to which the buffer has all events
  #deliveredWitness;
  #receivedWitness;
  #frames = [];
  #bufferedChars = 0;
  #failure = null;
  #closed = false;
  #restarts = 0; // counts the calls of change()
  #disconnect = () => {};
  #waiting = [];

  /** The latest value that was passed to `onStatus`. */
  status = { state: "connecting", relay: "", lagS: 0, reason: "" };

  constructor(relays, options) {
    checkOptions(options, OPTIONS);
    this.#options = { WebSocket: globalThis.WebSocket, onLost: "fail", outageTimeoutMs: Infinity };
    for (const [name, value] of Object.entries(options)) if (value !== undefined) this.#options[name] = value;
    this.#relays = [relays].flat().map(String);
    this.#relays.forEach(endpoint);
    if (!this.#relays.length) throw new TypeError("No relay was given");
    if (!["fail", "skip"].includes(this.#options.onLost)) throw new TypeError('onLost must be "fail" or "skip"');
    if (typeof (this.#options.bigInteger ?? String) !== "function") throw new TypeError("bigInteger must be a function");
    if (!this.#options.WebSocket) throw new TypeError("There is no WebSocket. Use Node 22, or the option WebSocket");
    if (options.start instanceof Date) this.#options.start = options.start.toISOString();
    if (options.shuffle !== false) {
      this.#relays.push(...this.#relays.splice(0, Math.floor(Math.random() * this.#relays.length)));
    }
    queueMicrotask(() => this.#run().catch((error) => this.#fail(error)));
  }

  /** The position from which a new stream would continue, or null until the first relay has responded. */
  get position() {
    return this.#delivered;
  }

  /** The text to store for `start`. Unlike `position`, it is refused if a restore of Kafka has lost its history. */
  get bookmark() {
    return bookmarkOf(this.#delivered, this.#deliveredWitness);
  }

  /** Continues from the current position with other topics or another filter. `null` removes the restriction. */
  change(changes) {
    checkOptions(changes, ["topics", "where"]);
    for (const [name, value] of Object.entries(changes)) if (value !== undefined) this.#options[name] = value;
    this.#frames = [];
    this.#bufferedChars = 0;
    this.#received = this.#delivered;
    this.#restarts += 1;
    this.#disconnect({ reason: "the request changed", served: true, stay: true });
    this.#wake();
  }

  /** Ends the stream. Leaving a `for await` loop does the same. */
  close() {
    if (this.#closed) return;
    this.#closed = true;
    this.#disconnect({ reason: "closed" });
    this.#wake();
    this.#report({ state: "closed" });
  }

  [Symbol.asyncIterator]() {
    return this;
  }

  async return() {
    this.close();
    return { done: true, value: undefined };
  }

  async next() {
    while (!this.#closed) {
      if (this.#frames.length) return { done: false, value: this.#take() };
      if (this.#failure) {
        this.close();
        throw this.#failure;
      }
      await this.#changed();
    }
    return { done: true, value: undefined };
  }

  #take() {
    const frame = this.#frames[0];
    const event = frame.events[frame.next];
    if (event.lost && this.#options.onLost === "fail") {
      this.close();
      const what = `Events were deleted from Kafka: ${event.kafka_topic}[${event.partition}] (g ${event.g})`;
      throw new RelayError("events_lost", what, 'Use onLost: "skip" to receive a notice in their place');
    }
    const index = frame.next;
    const source = () => (frame.sources ??= valueSources(frame.json))[index];
    // The text is found on first use, because most applications need only the value.
    Object.defineProperty(event, "text", { get: () => storedText(event, source), configurable: true });
    if (this.#options.bigInteger && !event.lost && !event.encoding && /\d{16}/.test(source())) {
      event.value = parseExactly(source(), this.#options.bigInteger);
    }
    frame.next += 1;
    // Several losses may share a g. The position stays before it until all of them are delivered.
    const isShared = frame.events[frame.next]?.position === event.position;
    this.#delivered = isShared ? `${this.#order}/${event.g - 1}` : event.position;
    this.#deliveredWitness = frame.witness;
    if (frame.next === frame.events.length) {
      this.#frames.shift();
      this.#bufferedChars -= frame.json.length;
      if (!this.#frames.length) this.#wake();
    }
    return event;
  }

  #changed() {
    return new Promise((resolve) => this.#waiting.push(resolve));
  }

  #wake() {
    for (const resolve of this.#waiting.splice(0)) resolve();
  }

  #fail(error) {
    this.#failure = error;
    this.#wake();
  }

  #report(changes) {
    const status = { ...this.status, ...changes };
    if (Object.keys(status).every((name) => status[name] === this.status[name])) return;
    this.status = status;
    this.#options.onStatus?.(status);
  }

  async #run() {
    const relays = this.#relays;
    let failures = 0;
    let failingSince = performance.now();
    let refusal = null;
    let restarts = 0;
    while (!this.#closed) {
      this.#report({ state: "connecting", relay: relays[0], lagS: 0 });
      // A slow link may need longer for a part of a frame, so each failed round doubles the timeout.
      const outcome = await this.#attempt(relays[0], 2 ** Math.min(Math.floor(failures / relays.length), 3));
      if (outcome.unopened && failures + 1 >= relays.length && !this.#closed && (await this.#servesHttp(relays[0]))) {
        outcome.reason = "the relay is reachable by HTTP only; a proxy may not upgrade WebSockets";
      }
      if (this.#closed) return;
      this.#report({ state: "connecting", reason: outcome.reason });
      while (outcome.full && this.#frames.length && !this.#closed) await this.#changed();
      if (restarts !== this.#restarts || (outcome.served && !outcome.refusal)) {
        [failures, failingSince, refusal, restarts] = [0, performance.now(), null, this.#restarts];
      } else {
        failures += 1;
        refusal = outcome.refusal ?? refusal;
      }
      // A refusal ends the stream only when every relay has been tried, since one relay may be misconfigured.
      if (failures >= relays.length && refusal) throw refusal;
      if (failures >= relays.length && performance.now() - failingSince >= this.#options.outageTimeoutMs) {
        throw new RelayError("unavailable", `No relay is available: ${relays[0]}: ${outcome.reason}`);
      }
      if (outcome.stay) continue;
      relays.push(relays.shift());
      const pauseMs = Math.min(2_000, 50 * 2 ** Math.floor(failures / relays.length)) * (0.5 + Math.random() / 2);
      await new Promise((resolve) => {
        const timer = setTimeout(resolve, pauseMs);
        this.#disconnect = () => (clearTimeout(timer), resolve());
      });
    }
  }

  async #attempt(relay, timeoutFactor) {
    let token = this.#options.token;
    try {
      if (typeof token === "function") token = await token();
    } catch (error) {
      // The token usually comes over the same network that has just failed.
      return { reason: `the token function failed: ${error?.message ?? error}` };
    }
    return this.#closed ? {} : this.#connect(relay, token, timeoutFactor);
  }

  /** Returns whether a relay responds to plain HTTP. A browser does not reveal why a WebSocket failed to open. */
  async #servesHttp(relay) {
    const request = new AbortController();
    const timer = setTimeout((this.#disconnect = () => request.abort()), PROBE_MS);
    try {
      const url = endpoint(relay).replace(/^ws/, "http").replace(/v1\/stream$/, "health");
      return "lag_s" in (await (await fetch(url, { signal: request.signal, cache: "no-store" })).json());
    } catch {
      return false;
    } finally {
      clearTimeout(timer);
    }
  }

  /** Reads from one relay, and resolves with the reason when the connection is over. */
  #connect(relay, token, timeoutFactor) {
    return new Promise((resolve) => {
      const { topics, where, WebSocket } = this.#options;
      const start = this.#received ? bookmarkOf(this.#received, this.#receivedWitness) : (this.#options.start ?? "now");
      const plain = String(start).replace(WITNESS, "");
      const fields = this.#options.live ? { parts: true, live: true } : { parts: true };
      const socket = new WebSocket(endpoint(relay));
      let timer, heartbeatMs, connectedAt;
      let silenceMs = START_MS;
      let unfinished = ""; // the parts of a frame that have arrived
      let unopened = true;
      let served = false;
      let ended = false;
      const end = (outcome) => {
        if (ended) return;
        ended = true;
        clearTimeout(timer);
        socket.onopen = socket.onmessage = socket.onclose = null;
        socket.close();
        resolve({ served, ...outcome });
      };
      const expect = (ms) => {
        clearTimeout(timer);
        if (!ended) timer = setTimeout(() => end({ reason: "no response" }), ms);
      };
      const receive = (json) => {
        const frame = JSON.parse(json);
        if (frame.type === "error") {
          const refusal = frame.retry ? null : new RelayError(frame.code, frame.message, frame.remedy);
          return end({ reason: frame.message, refusal });
        }
        if (heartbeatMs === undefined) {
          const match = frame.type === "start" && POSITION.exec(frame.position);
          if (!match || (start.includes("/") && (frame.resolved_from ?? frame.position).replace(WITNESS, "") !== plain)) {
            return end({ reason: "the first frame does not confirm the requested start" });
          }
          [this.#order, this.#received] = [match[1], frame.position];
          this.#receivedWitness = WITNESS.exec(start)?.[1];
          if (this.#delivered === null) [this.#delivered, this.#deliveredWitness] = [frame.position, this.#receivedWitness];
          [heartbeatMs, connectedAt] = [frame.heartbeat_s * 1000, performance.now()];
          silenceMs = (heartbeatMs * SILENT_HEARTBEATS + 1_000) * timeoutFactor;
        } else {
          const through = follow(frame, this.#received, this.#order);
          if (!through) return end({ reason: `a frame does not follow ${this.#received}` });
          served = true;
          [this.#received, this.#receivedWitness] = [through, frame.witness ?? this.#receivedWitness];
          if (frame.events.length) {
            this.#frames.push({ events: frame.events, next: 0, json, witness: this.#receivedWitness });
            this.#bufferedChars += json.length;
            this.#wake();
          } else if (!this.#frames.length) {
            [this.#delivered, this.#deliveredWitness] = [through, this.#receivedWitness];
          }
        }
        const lagS = frame.lag_s ?? 0;
        if (this.#bufferedChars > MAX_BUFFERED_CHARS) {
          return end({ reason: "the buffer is full", full: true, stay: true });
        }
        // When all relays lag, the stream stays at each for a heartbeat, so that it does not spin.
        if (lagS >= MAX_LAG_S && this.#relays.length > 1 && performance.now() - connectedAt >= heartbeatMs) {
          return end({ reason: `the relay lags by ${lagS} s` });
        }
        this.#report({ state: "connected", lagS, reason: "" });
      };
      this.#disconnect = end;
      expect(CONNECT_MS);
      socket.onopen = () => {
        unopened = false;
        socket.send(JSON.stringify({ topics, where, start, token, ...fields }));
        expect(silenceMs);
      };
      socket.onmessage = ({ data }) => {
        try {
          if (data.startsWith("+")) {
            unfinished += data.slice(1);
            if (unfinished.length > MAX_FRAME_CHARS) throw new Error("it is too large");
          } else {
            receive(unfinished + data);
            unfinished = "";
          }
          expect(silenceMs);
        } catch (error) {
          end({ reason: `invalid frame: ${error.message}` });
        }
      };
      socket.onerror = () => queueMicrotask(() => end({ reason: "the connection failed", unopened }));
      socket.onclose = ({ code }) => {
        const refusal = code === 1009 ? new RelayError("too_large", "The request is too large for the relay") : null;
        end({ reason: "the connection was closed", refusal, unopened });
      };
    });
  }
}
