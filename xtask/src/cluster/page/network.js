// Animates the Raft messages that the nodes report. An election takes milliseconds, so it is replayed in slow motion.

/**
 * @import { Cluster } from "../../../../crates/service/src/dashboard/page/health.js"
 * @typedef {typeof import("../../../../crates/service/src/dashboard/page/dom.js")} Dom
 * @typedef {{ at: number, from: string, to: string, kind: string, term: number, is_rejection: boolean, isLost?: boolean }} Message
 * @typedef {{ winner: string, term: number, messages: Message[] }} Election
 */

/** Flight times in milliseconds. */
const [LIVE_FLIGHT, REPLAY_FLIGHT] = [600, 1300];
/** Time in milliseconds for the reports of an election's messages to arrive. */
const REPORTS_WITHIN = 800;
/** Messages belong to an election if they were sent within this many milliseconds of its vote requests. */
const ELECTION_WINDOW = 450;
const RECORDED_MAX = 2000;

/** An election's steps: the messages, the winner's role meanwhile, and the caption after the winner's name. */
const STEPS = [
  { kinds: ["TimeoutNow"], role: "follower", text: "receives a leadership transfer" },
  { kinds: ["PreVote"], role: "pre-candidate", text: "times out and starts a pre-vote" },
  { kinds: ["PreVoteResponse"], role: "pre-candidate", text: "wins the pre-vote" },
  { kinds: ["RequestVote"], role: "candidate", text: "votes for itself and requests votes" },
  { kinds: ["RequestVoteResponse"], role: "candidate", text: "receives a majority of the votes" },
  { kinds: ["AppendEntries", "Heartbeat"], role: "leader", text: "is the leader, and notifies the followers" },
];
/** @type {Record<string, string>} */
const LABELS = { TimeoutNow: "take over", PreVote: "pre-vote?", RequestVote: "vote?" };
const LEGEND = { entries: "entries", heartbeat: "heartbeat", response: "response", forwarded: "forwarded", ask: "vote request", yes: "vote" };

const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");
/** @param {number} millis */
const sleep = (millis) => new Promise((resolve) => setTimeout(resolve, millis));

/** @param {Message} message */
function styleOf({ kind, is_rejection: isRejection }) {
  if (kind in LABELS) return "ask";
  if (kind.endsWith("VoteResponse")) return isRejection ? "no" : "yes";
  if (kind.endsWith("Response")) return "response";
  if (kind === "Propose" || kind === "ReadIndex") return "forwarded";
  return kind === "Heartbeat" ? "heartbeat" : "entries";
}

/**
 * Returns the messages to and from an election's winner, or none if its vote requests were not observed.
 * @param {Election} election @param {Message[]} recorded
 */
function messagesOf({ winner, term }, recorded) {
  const request = recorded.find((sent) => sent.kind === "RequestVote" && sent.from === winner && sent.term === term);
  if (!request) return [];
  return recorded.filter(({ at, from, to, kind, term: sentIn }) => {
    if ((kind.endsWith("Response") || kind === "TimeoutNow" ? to : from) !== winner) return false;
    return kind.startsWith("PreVote") || kind === "TimeoutNow" ? Math.abs(at - request.at) < ELECTION_WINDOW : sentIn === term;
  });
}

export class Network {
  /** @type {Cluster["nodes"]} */
  #nodes = [];
  /** Cut links, as the sender's and the receiver's ID. @type {string[][]} */
  #cut = [];
  /** @type {Message[]} */
  #recorded = [];
  /** Limits live traffic to one message of each style per link. @type {Set<string>} */
  #flying = new Set();
  /** @type {Election | null} */
  #election = null;
  /** @type {{ winner: string, role: string } | null} */
  #replay = null;
  #term = 0;

  /** @param {Dom} dom */
  constructor(dom) {
    const { element } = dom;
    this.dom = dom;
    this.links = document.createElementNS("http://www.w3.org/2000/svg", "svg");
    this.traffic = element("div");
    this.peers = element("div");
    this.caption = element("p", { id: "caption", role: "status" });
    this.button = element("button", { type: "button", id: "replay", disabled: "", click: () => this.#play() }, "Replay election");
    const legend = Object.entries(LEGEND).map(([style, name]) => element("li", {}, element("i", { class: `message ${style}` }), name));
    this.section = element(
      "section",
      { id: "network", class: "card", "aria-label": "Messages" },
      element("div", { class: "head" }, element("h2", {}, "Messages"), this.button),
      this.caption,
      element("div", { id: "map", "aria-hidden": "true" }, this.links, this.traffic, this.peers),
      element("ul", { class: "kinds" }, ...legend),
    );
  }

  /** @param {Cluster} cluster @param {string[][]} cut */
  update({ nodes, leader }, cut) {
    [this.#nodes, this.#cut] = [nodes, cut];
    if (leader && leader.term > this.#term) {
      // The first leader was elected before the page opened.
      if (this.#term > 0) this.#election = { winner: leader.id, term: leader.term, messages: [] };
      this.#term = leader.term;
      this.#play();
    }
    if (!this.#replay) this.dom.setText(this.caption, leader ? "Live. Kill the leader to watch an election." : "Live. No node has won a majority of the votes.");
    this.#draw();
  }

  /** @param {Message[]} messages */
  add(messages) {
    for (const message of messages) {
      message.isLost = this.#isCut(message.from, message.to) || !this.#nodes.some(({ id, isUp }) => id === message.to && isUp);
      const key = `${message.from} ${message.to} ${styleOf(message)}`;
      if (this.#replay || this.#flying.has(key) || reducedMotion.matches) continue;
      this.#flying.add(key);
      this.#fly(message, LIVE_FLIGHT, message.at - messages[0].at).then(() => this.#flying.delete(key));
    }
    this.#recorded = [...this.#recorded, ...messages].slice(-RECORDED_MAX);
    if (!this.#election) return;
    // Reports can arrive late, and an election stays replayable after its messages have left the recording.
    const all = [...this.#election.messages, ...messagesOf(this.#election, this.#recorded)];
    this.#election.messages = [...new Map(all.map((sent) => [sent.kind + sent.from + sent.to, sent])).values()];
  }

  /** Replays the latest election, until a newer replay takes over. */
  async #play() {
    const election = this.#election;
    if (!election) return;
    const { winner, term } = election;
    const name = this.#nodes.find(({ id }) => id === winner)?.label ?? "A former member";
    const replay = { winner, role: "follower" };
    this.#replay = replay;
    this.traffic.replaceChildren();
    this.dom.setText(this.caption, `Slow motion: the election for term ${term}`);
    await sleep(REPORTS_WITHIN);
    for (const { kinds, role, text } of STEPS) {
      const sent = election.messages.filter(({ kind }) => kinds.includes(kind));
      if (sent.length === 0 || this.#replay !== replay) continue;
      replay.role = role;
      this.dom.setText(this.caption, `Slow motion: ${name} ${text}`);
      this.#draw();
      const perLink = new Map(sent.map((message) => [message.from + message.to, message]));
      await Promise.all([...perLink.values()].map((message) => this.#fly(message, REPLAY_FLIGHT, 0)));
    }
    if (this.#replay !== replay) return;
    this.#replay = null;
  }

  /** @param {string} from @param {string} to */
  #isCut(from, to) {
    return this.#cut.some((link) => link[0] === from && link[1] === to);
  }

  /** Returns a node's position on an ellipse, in percent of the map. @param {string} id */
  #place(id) {
    const count = this.#nodes.length;
    if (count === 1) return [50, 50];
    const angle = (2 * Math.PI * this.#nodes.findIndex((node) => node.id === id)) / count;
    // With an odd count, no node is at the bottom, so the ellipse stretches.
    const depth = count % 2 === 0 ? 2 : 1 + Math.cos(Math.PI / count);
    return [50 + 35 * Math.sin(angle), 13 + (74 * (1 - Math.cos(angle))) / depth];
  }

  /** @param {Message} message @param {number} duration @param {number} delay */
  async #fly(message, duration, delay) {
    if (![message.from, message.to].every((id) => this.#nodes.some((node) => node.id === id))) return;
    const style = styleOf(message);
    const label = LABELS[message.kind] ?? (message.kind.endsWith("VoteResponse") ? style : "");
    const dot = this.dom.element("i", { class: `message ${style}`, "data-kind": message.kind }, label);
    const [from, to] = [this.#place(message.from), this.#place(message.to)];
    const frame = (/** @type {number} */ share, opacity = 1) => {
      const [x, y] = from.map((start, axis) => start + (to[axis] - start) * (reducedMotion.matches ? 0.5 : share));
      return { transform: `translate(${x}cqw, ${y}cqh)`, opacity };
    };
    const frames = message.isLost ? [frame(0), frame(0.5), frame(0.6, 0)] : [frame(0), frame(1)];
    this.traffic.append(dot);
    dot.animate(frames, { duration, delay, fill: "both" });
    await sleep(delay + duration);
    dot.remove();
  }

  #draw() {
    const { element, keepChildren, setAttribute, setText } = this.dom;
    /** @typedef {Cluster["nodes"][number]} Node */
    /** @param {HTMLElement} peer @param {Node} node */
    const updatePeer = (peer, node) => {
      const role = node.id === this.#replay?.winner ? this.#replay.role : node.isUp ? node.role : node.isDown ? "down" : "unknown";
      [peer.style.left, peer.style.top] = this.#place(node.id).map((percent) => `${percent}%`);
      peer.style.setProperty("--series", `var(${node.color})`);
      setAttribute(peer, "data-role", role);
      setText(peer.firstChild, node.label);
      setText(peer.lastChild, role);
    };
    /** @param {SVGElement} line @param {Node[]} pair */
    const updateLink = (line, [one, other]) => {
      const [[x1, y1], [x2, y2]] = [this.#place(one.id), this.#place(other.id)];
      for (const [name, percent] of Object.entries({ x1, y1, x2, y2 })) setAttribute(line, name, `${percent}%`);
      line.classList.toggle("cut", this.#isCut(one.id, other.id) || this.#isCut(other.id, one.id));
      line.classList.toggle("down", one.isDown || other.isDown);
    };
    const createPeer = () => element("div", { class: "peer" }, element("strong"), element("span"));
    const createLink = () => document.createElementNS(this.links.namespaceURI, "line");
    const pairs = this.#nodes.flatMap((one, at) => this.#nodes.slice(at + 1).map((other) => [one, other]));
    keepChildren(this.peers, this.#nodes, (/** @type {Node} */ node) => node.id, createPeer, updatePeer);
    keepChildren(this.links, pairs, (/** @type {Node[]} */ pair) => pair[0].id + pair[1].id, createLink, updateLink);
    this.section.classList.toggle("replaying", this.#replay !== null);
    this.button.disabled = this.#replay !== null || !this.#election?.messages.length;
  }
}
