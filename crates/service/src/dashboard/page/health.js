// Turns the nodes' diagnoses into one verdict, with advice for the operator.

import { formatBytes, formatCount, formatDate, formatDuration } from "./dom.js";

/**
 * @typedef {"good" | "warning" | "danger" | "unknown"} Level
 *
 * @typedef {object} Problem An item in a node's diagnosis.
 * @property {string} kind
 * @property {"warning" | "critical"} severity
 * @property {string | null} member The other member that it concerns.
 * @property {string} cause
 * @property {string} next_step
 *
 * @typedef {object} Node A node's last report, whose fields are missing or null if unknown.
 * @property {string} id
 * @property {string} label
 * @property {string} color The name of a CSS variable.
 * @property {boolean} isUp Whether the report is recent.
 * @property {boolean} isDown Whether the node is known to be unreachable. If it is neither up nor down, its state is unknown.
 * @property {{ role?: string }} member The node as the leader, or else this node, sees it.
 * @property {string} [role]
 * @property {number} [term]
 * @property {string} [leader]
 * @property {Problem[]} [problems]
 * @property {number} [voters]
 * @property {number} [healthy_voters]
 * @property {number} [failures_tolerated]
 * @property {number} [keys]
 * @property {number} [data_bytes]
 * @property {number} [quota_bytes]
 * @property {number} [disk_free]
 * @property {number} [disk_size]
 * @property {boolean} [disk_low]
 * @property {number} [certificate_expiry_ms]
 * @property {number} [last_backup_ms]
 *
 * @typedef {object} Cluster
 * @property {string} cluster
 * @property {boolean} isConnected
 * @property {boolean} isLoading Whether the members' first reports may still arrive.
 * @property {boolean} isSignedOut
 * @property {import("./stream.js").Refusal | null} refusal
 * @property {{ node: string | null, user: string | null }} viewer The ID of the node that serves the page, and the user.
 * @property {number} now The node's clock, in Unix milliseconds.
 * @property {{ id: string, term: number } | null} leader
 * @property {Node[]} nodes
 *
 * @typedef {object} Advice
 * @property {Level} level
 * @property {string} problem
 * @property {string} action Has commands in backticks, so it must contain no names or keys.
 *
 * @typedef {{ level: Level, title: string, consequence: string, summary?: string, advice: Advice[] }} Verdict
 * @typedef {{ level: Level, title: string, value: string, detail: string, share?: number, advice?: Advice }} Vital
 */

const DAY = 86_400;
// Where there is an alert, its threshold matches `monitoring/alerts.yml`.
/** Used shares of a quota or a disk. */
const [QUOTA_WARNING, DISK_WARNING, SHARE_DANGER] = [0.8, 0.9, 0.95];
/** Seconds until a certificate expires. */
const [EXPIRY_WARNING, EXPIRY_DANGER] = [21 * DAY, 3 * DAY];
const BACKUP_AGE_WARNING = 26 * 3600;

/** Kinds of problems for which a tile gives the advice. */
const ON_TILES = ["certificate", "quota", "disk-reserve"];

const list = new Intl.ListFormat("en");
/** @param {Node[]} nodes */
const subject = (nodes) => `${list.format(nodes.map(({ label }) => label))} ${nodes.length === 1 ? "is" : "are"}`;
/** @param {Node} node */
const isVoter = ({ member }) => ["voter", "retiring", "demoting"].includes(member.role ?? "");
/** @param {Node} node */
const isOutside = ({ role }) => role === "removed" || role === "joining";
/** @param {Problem} problem */
const isCritical = ({ severity }) => severity === "critical";

/** @type {(level: Level, problem: string, action: string) => Advice} */
const advise = (level, problem, action) => ({ level, problem, action });
/** @type {(isWarning: boolean, isDanger: boolean) => Level} */
const levelOf = (isWarning, isDanger) => (isDanger ? "danger" : isWarning ? "warning" : "good");

/**
 * Returns the advice in the nodes' diagnoses, critical problems first. A node's own report replaces the others' reports
 * about it, unless it only warns.
 * @param {Node[]} nodes @param {(problem: Problem) => boolean} isWanted @returns {Advice[]}
 */
function adviceOf(nodes, isWanted) {
  const reports = nodes.filter(({ isUp }) => isUp).flatMap((node) => (node.problems ?? []).map((problem) => ({ node, problem })));
  const shown = reports.filter(({ problem }) => isWanted(problem) && !ON_TILES.includes(problem.kind));
  const hasOwnReport = (/** @type {Problem} */ { kind, member }) =>
    shown.some(({ node, problem }) => node.id === member && !problem.member && (isCritical(problem) || kind === "member-impaired"));
  /** @type {Map<string, Advice>} */
  const advice = new Map();
  for (const { node, problem } of shown.sort((a, b) => Number(isCritical(b.problem)) - Number(isCritical(a.problem)))) {
    const { kind, member, cause, next_step: step } = problem;
    const isShared = member || kind === "commit-stalled";
    const key = isShared ? `${kind} ${member}` : `${node.id} ${cause}`;
    const text = isShared ? cause : `${node.label}: ${cause}`;
    if (!advice.has(key) && !hasOwnReport(problem)) advice.set(key, advise(isCritical(problem) ? "danger" : "warning", text, step));
  }
  return [...advice.values()];
}

/** @param {Node[]} voters @param {number} quorum @returns {Verdict} */
function outageOf(voters, quorum) {
  const down = voters.filter(({ isDown }) => isDown);
  const up = voters.filter(({ isUp }) => isUp).length;
  const unknown = voters.length - up - down.length;
  const missing = quorum - (voters.length - down.length);
  const consequence = "Writes and linearizable reads are unavailable.";
  const summary = `${up} of ${formatCount(voters.length, "voter")} reachable, ${unknown > 0 ? `${unknown} unknown, ` : ""}${quorum} needed.`;
  const faults = adviceOf(voters, ({ kind, member }) => !member && kind !== "no-leader");
  if (missing <= 0) {
    const action = "Elections normally finish within seconds. If this persists, check the network and certificates between the voters, and their disks.";
    return { level: "danger", title: "No leader", consequence, summary, advice: [...faults, advise("danger", "Waiting for an election", action)] };
  }
  const check = down.length >= quorum ? "Check their dashboards, in case only this side is cut off. " : "";
  const restart = `${check}Restart or reconnect at least ${missing}, and the cluster resumes without data loss.`;
  const recover = "If that is impossible, the last resort is `coracle recover`, which can lose writes.";
  return { level: "danger", title: "No quorum", consequence, summary, advice: [advise("danger", `${subject(down)} unreachable`, `${restart} ${recover}`), ...faults] };
}

/** @param {Cluster} cluster @returns {Verdict} */
function availabilityOf({ leader, nodes }) {
  const voters = nodes.filter(isVoter);
  const quorum = Math.floor(voters.length / 2) + 1;
  const remaining = voters.filter(({ isDown }) => !isDown).length;
  if (!leader || remaining < quorum) return outageOf(voters, quorum);
  const leading = nodes.find(({ id }) => id === leader.id);
  // Two followers that cannot reach each other could elect no leader, which only they can tell.
  const counts = nodes.filter((node) => node === leading || (node.isUp && node.voters && !node.problems?.some(isCritical)));
  // A voter's own report of a fault is newer than the leader's count.
  const able = remaining - voters.filter((node) => node.isUp && node.problems?.some(isCritical)).length;
  const healthy = Math.min(able, ...counts.map((node) => node.healthy_voters ?? 0));
  const spare = Math.min(able - quorum, ...counts.map((node) => node.failures_tolerated ?? 0));
  const summary = `${healthy} of ${formatCount(voters.length, "voter")} healthy, ${quorum} needed. ${leading?.label} is the leader in term ${leader.term}.`;
  const advice = adviceOf(nodes, () => true);
  if (leading?.problems?.some(isCritical)) return { level: "danger", title: "Unavailable", consequence: "The leader cannot serve requests.", summary, advice };
  if (healthy < quorum) return { level: "danger", title: "Degraded", consequence: "Too few voters are healthy, so requests may fail.", summary, advice };
  if (healthy < voters.length) {
    const consequence = `The cluster is available, ${spare > 0 ? `and can survive ${formatCount(spare, "more failure")}` : "but cannot survive another failure"}.`;
    return { level: "warning", title: "Degraded", consequence, summary, advice };
  }
  if (spare > 0) {
    const consequence = `The cluster can survive ${formatCount(spare, "node failure")}.`;
    return advice.length > 0 ? { level: "warning", title: "Needs attention", consequence, summary, advice } : { level: "good", title: "Healthy", consequence, summary, advice };
  }
  if (voters.length < 3) advice.push(advise("warning", "Fault tolerance requires three voters", `Start ${formatCount(3 - voters.length, "more node")} with \`--join\`.`));
  return { level: "warning", title: "No redundancy", consequence: "The cluster is available, but cannot survive a failure.", summary, advice };
}

/** Returns the verdict if this node cannot tell the cluster's health. @param {Cluster} cluster @returns {Verdict | undefined} */
function uncertaintyOf({ isConnected, isLoading, isSignedOut, refusal, leader, nodes }) {
  if (isSignedOut) return { level: "unknown", title: "Signed out", consequence: "The node asks you to sign in. The data below is out of date.", advice: [] };
  if ((isLoading && !refusal) || (isConnected && nodes.length === 0)) return { level: "unknown", title: "Checking…", consequence: "Waiting for the members to report.", advice: [] };
  /** @type {(title: string, consequence: string) => Verdict} */
  const unknown = (title, consequence) => {
    const advice = advise("unknown", "The cluster may still be available", "Open another node's dashboard, or run `coracle health`.");
    return { level: "unknown", title, consequence, advice: [advice] };
  };
  if (refusal) return unknown(refusal.isStarting ? "Starting" : "Connection lost", `Reconnecting. The data below is out of date: ${refusal.reason}.`);
  if (!isConnected) return unknown("Connection lost", "Reconnecting. The data below is out of date.");
  if (leader) return undefined;
  const reporting = nodes.filter(({ isUp }) => isUp);
  if (reporting.length > 0 && reporting.every(isOutside)) {
    const verdict = unknown("Unknown", "This node is not a cluster member.");
    return { ...verdict, advice: [...adviceOf(reporting, isCritical), ...verdict.advice] };
  }
  // A node's own report counts against its followers' only if it is recent, and not from before its election.
  /** @type {(node: Node, follower: Node) => boolean} */
  const mayLead = (node, { term }) => (node.isUp ? Number(node.term) < Number(term) || node.role === "candidate" : !node.isDown);
  const hasMuteLeader = nodes.some((node) => reporting.some((other) => other.leader === node.id && mayLead(node, other)));
  return hasMuteLeader ? unknown("Unknown", "The leader has not reported its state.") : undefined;
}

/** @param {Cluster} cluster @returns {Vital} */
function dataOf({ leader, nodes }) {
  const title = "Data and quota";
  const node = nodes.find(({ id }) => id === leader?.id) ?? nodes.find(({ isUp }) => isUp);
  if (node?.data_bytes == null) return { title, level: "unknown", value: "–", detail: "Not reported" };
  const [value, keys] = [formatBytes(node.data_bytes), node.keys == null ? "Counting keys" : formatCount(node.keys, "key")];
  if (!leader) return { title, level: "unknown", value, detail: `${keys} on ${node.label}, which may be out of date` };
  if (!node.quota_bytes) return { title, level: "good", value, detail: `${keys}, no quota` };
  const share = node.data_bytes / node.quota_bytes;
  const [level, used] = [levelOf(share >= QUOTA_WARNING, share >= SHARE_DANGER), `${Math.floor(100 * share)}% of the ${formatBytes(node.quota_bytes)} quota`];
  const advice = advise(level, `Data uses ${used}`, "Writes beyond the quota are rejected. Delete keys, or raise it with `coracle quota set SIZE`.");
  return { title, level, value, detail: `${keys}, ${used}`, share, advice };
}

/** @param {Cluster} cluster @returns {Vital} */
function diskOf({ nodes }) {
  const title = "Fullest disk";
  const shareOf = (/** @type {Node} */ node) => 1 - Number(node.disk_free) / Number(node.disk_size);
  const disks = nodes.filter((node) => node.isUp && node.disk_size);
  // Comparing whole percentages keeps similar disks from taking turns.
  const rank = (/** @type {Node} */ node) => Math.floor(100 * shareOf(node)) + (node.disk_low ? 100 : 0);
  const node = disks.sort((a, b) => rank(b) - rank(a)).at(0);
  if (!node) return { title, level: "unknown", value: "–", detail: "Not reported" };
  const share = shareOf(node);
  const level = levelOf(share >= DISK_WARNING, share >= SHARE_DANGER || Boolean(node.disk_low));
  const problem = `${node.label} ${node.disk_low ? "has reached its disk reserve" : "is low on disk space"}`;
  const advice = advise(level, problem, "Enlarge the volume, or delete keys and run `coracle defrag --all`.");
  return { title, level, value: `${Math.floor(100 * share)}% used`, detail: `${formatBytes(node.disk_free)} free on ${node.label}`, share, advice };
}

/** Includes unreachable nodes, because an expired certificate may be the cause. @param {Cluster} cluster @returns {Vital} */
function certificateOf({ nodes, now }) {
  const title = "Certificate expiry";
  const expiry = Math.min(...nodes.map((node) => node.certificate_expiry_ms ?? Infinity));
  const node = nodes.find((node) => node.certificate_expiry_ms === expiry);
  if (!node) return { title, level: "unknown", value: "–", detail: "No TLS certificate reported" };
  const left = (expiry - now) / 1000;
  const level = levelOf(left < EXPIRY_WARNING, left < EXPIRY_DANGER);
  const problem = `The certificate or CA on ${node.label} ${left > 0 ? `expires in ${formatDuration(left)}` : "has expired"}`;
  const advice = advise(level, problem, "Renew it with `coracle certs --host HOST --force` or your own CA, and install the new files.");
  return { title, level, value: left > 0 ? `In ${formatDuration(left)}` : "Expired", detail: `${formatDate(expiry)} on ${node.label}`, advice };
}

/** @param {Cluster} cluster @returns {Vital} */
function backupOf({ nodes, now }) {
  const title = "Last backup";
  const last = Math.max(0, ...nodes.map((node) => node.last_backup_ms ?? 0));
  if (last === 0 && !nodes.some(({ isUp }) => isUp)) return { title, level: "unknown", value: "–", detail: "Not reported" };
  if (last === 0) return { title, level: "unknown", value: "None recorded", detail: "Take one with coracle backup" };
  const age = (now - last) / 1000;
  const level = levelOf(age > BACKUP_AGE_WARNING, false);
  const advice = advise(level, `The last backup is ${formatDuration(age)} old`, "Check the backup job, and run `coracle backup`.");
  return { title, level, value: `${formatDuration(age)} ago`, detail: formatDate(last), advice };
}

/** @param {Cluster} cluster @returns {Required<Verdict> & { vitals: Vital[] }} */
export function assess(cluster) {
  // A node outside the cluster knows only its past.
  const members = { ...cluster, nodes: cluster.nodes.filter((node) => !isOutside(node)) };
  const vitals = [dataOf, diskOf, certificateOf, backupOf].map((vitalOf) => vitalOf(members));
  const verdict = { summary: "", vitals, ...(uncertaintyOf(cluster) ?? availabilityOf(cluster)) };
  if (verdict.level === "unknown") return verdict;
  for (const level of ["danger", "warning"]) verdict.advice.push(...vitals.flatMap(({ advice }) => (advice?.level === level ? [advice] : [])));
  const isUrgent = verdict.level === "good" && vitals.some(({ level }) => level === "danger");
  return isUrgent ? { ...verdict, level: "warning", title: "Needs attention" } : verdict;
}
