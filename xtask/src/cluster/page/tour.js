// A tour of ten steps that explains Raft on the running cluster. Each step has a goal, which the page recognizes.

import { element, setText } from "./dom.js";

/**
 * Steps. `act` changes the cluster when the user presses the button, and `isDone` compares the state with that at the beginning of the step.
 * Both receive the state of the Raft nodes (`cluster`) and of their processes (`control`).
 */
const STEPS = [
  {
    title: "One leader",
    text: "The map shows the nodes in this cluster and the messages between them. One node is the leader, which handles all writes. The others are followers, and replicate its data.",
    isDone: ({ cluster }) => cluster.leader !== null,
  },
  {
    title: "The log",
    text: "The cluster is running a word count. Each word is a write, which the leader appends to its log and replicates to the followers. The bars on each card show that node's latest log entries.",
    isDone: ({ cluster, start }) => cluster.leader?.last > start.last,
  },
  {
    title: "A majority is enough",
    text: "An entry is committed once a majority of nodes, a quorum, has it on disk. Only then is the write acknowledged. Pause a follower and watch the others carry on without it.",
    button: "Pause a follower",
    act: (perform, { followers }) => perform("pause", followers[0].number),
    isDone: ({ cluster, control, start }) => control.nodes.some((node) => node.is_paused) && cluster.leader?.commit > start.commit,
  },
  {
    title: "Followers catch up",
    text: "The paused node is falling behind. Resume it, and the leader sends every entry it missed, in order.",
    button: "Resume the node",
    act: (perform, { control }) => forEach(control.nodes.filter((node) => node.is_paused), ({ number }) => perform("resume", number)),
    isDone: ({ cluster, control, start }) => control.nodes.every((node) => !node.is_paused) && haveApplied(cluster, start.commit),
  },
  {
    title: "Leader election",
    text: "The leader sends heartbeats several times a second. Kill it: when the heartbeats stop, a follower starts an election, and takes over if it wins a majority of votes. The map replays the election in slow motion.",
    button: "Kill the leader",
    act: (perform, { leader }) => perform("kill", leader.number),
    isDone: ({ cluster, start }) => cluster.leader?.term > start.term,
  },
  {
    title: "Terms and votes",
    text: "Every election starts a new term. A node votes once per term, and only for a candidate whose log is at least as up to date as its own, so the new leader has every committed entry. Restart the killed node, and it rejoins as a follower.",
    button: "Restart the node",
    act: (perform, { control }) => forEach(control.nodes.filter((node) => !node.is_running), ({ number }) => perform("restart", number)),
    isDone: ({ cluster, control, start }) => control.nodes.every((node) => node.is_running) && haveApplied(cluster, start.commit),
  },
  {
    title: "A network partition",
    text: "Isolate the leader from its peers. It keeps running, but cannot commit anything without a quorum. The other nodes elect a new leader in a higher term.",
    button: "Isolate the leader",
    act: (perform, { leader }) => perform("isolate", leader.number),
    isDone: ({ cluster, control, start }) => control.cut.length > 0 && cluster.leader?.term > start.term,
  },
  {
    title: "One history",
    text: "Heal the partition. The old leader sees the higher term and becomes a follower. Entries that only it had are overwritten; they were never committed, so no client saw them acknowledged.",
    button: "Restore all links",
    act: (perform) => perform("restore"),
    isDone: ({ cluster, control, start }) => control.cut.length === 0 && haveApplied(cluster, start.commit),
  },
  {
    title: "A new member",
    text: "Add a node. It joins as a learner, which replicates the log but does not vote. Once it has caught up, it is promoted to voter and counts toward the quorum.",
    button: "Add a node",
    act: (perform) => perform("add"),
    isDone: ({ cluster, start }) => cluster.members.length > start.members && cluster.members.every(({ role }) => role === "voter"),
  },
  {
    title: "Nothing is lost",
    text: "After each round, the word count is checked against the text: despite all these faults, every acknowledged write was applied exactly once. Now try the other buttons: slow or full disks, one-way link failures, or a leadership transfer.",
    isDone: ({ control }) => control.words.rounds > 0 && !control.words.wrong,
  },
];

async function forEach(items, act) {
  for (const item of items) await act(item);
}

/** Returns whether all members respond, follow the same leader, and have applied these entries. */
function haveApplied({ leader, members, nodes }, index) {
  const present = nodes.filter(({ id }) => members.some((member) => member.id === id));
  return leader !== null && present.every((node) => node.isUp && node.term === leader.term && node.applied >= index);
}

/** Returns the state that later states of the same step are compared with. */
function startOf({ leader, members }) {
  return { term: leader?.term ?? 0, last: leader?.last ?? 0, commit: leader?.commit ?? 0, members: members.length };
}

/** Creates the tour. `perform` changes the cluster. */
export function createTour(perform) {
  let step = 0;
  let start = null;
  let isDone = false;
  let latest = null;

  const [title, text, state] = [element("h2", { id: "tour-title" }), element("p"), element("p", { role: "status", class: "tour-state" })];
  const button = (id, label, click) => element("button", { type: "button", id, click }, label);
  const act = button("tour-act", "", async () => {
    const { cluster, control } = latest;
    const processOf = ({ id }) => control.nodes.find((node) => node.id === id);
    const leader = cluster.leader && processOf(cluster.leader);
    const followers = control.nodes.filter((node) => leader && node.is_running && node !== leader);
    if (!leader) return;
    // The goal is a change after this one.
    start = startOf(cluster);
    await STEPS[step].act(perform, { control, leader, followers });
  });
  const go = (by) => () => {
    step += by;
    [start, isDone] = [null, false];
    show();
    title.focus();
  };
  const [back, next] = [button("tour-back", "Back", go(-1)), button("tour-next", "Next", go(1))];
  title.tabIndex = -1;
  act.disabled = true;
  const section = element("section", { id: "tour", class: "card", "aria-labelledby": "tour-title" }, title, text, element("div", { class: "actions" }, act, back, next, state));

  function show() {
    const { title: name, text: explanation, button: label } = STEPS[step];
    setText(title, `Tour ${step + 1} of ${STEPS.length}: ${name}`);
    setText(text, explanation);
    setText(act, label ?? "");
    act.hidden = !label;
    back.disabled = step === 0;
    next.disabled = step === STEPS.length - 1;
    act.classList.toggle("primary", !isDone);
    next.classList.toggle("primary", isDone);
    section.dataset.step = step + 1;
    section.dataset.done = isDone;
    setText(state, isDone ? "✓ Done" : "");
  }

  function update(cluster, control) {
    latest = { cluster, control };
    act.disabled = Boolean(control.busy) || !cluster.leader;
    start ??= startOf(cluster);
    if (isDone || control.busy || !STEPS[step].isDone({ cluster, control, start })) return;
    isDone = true;
    show();
  }

  show();
  return { section, update };
}
