// Stops and starts nodes while it writes, and checks that all of them get all values: node run.mjs [MODULE]

import assert from 'node:assert/strict'
import { readFile } from 'node:fs/promises'

import { Cluster, MODULE } from './cluster.mjs'

const TIMEOUT_SECONDS = 30

const cluster = await Cluster.load(await readFile(process.argv[2] ?? new URL(MODULE, import.meta.url)), 7)

/** Lets time pass until `find` returns something for the nodes, and prints the news. */
function waitFor (condition, find) {
  let deadline
  while (true) {
    const { seconds, nodes, news } = cluster.state()
    news.forEach(line => console.log(`${line.seconds.toFixed(2).padStart(6)} s  ${line.text}`))
    const found = find(nodes)
    if (found) return found
    deadline ??= seconds + TIMEOUT_SECONDS
    assert(seconds < deadline, `timed out waiting until ${condition}`)
    cluster.advance(10)
  }
}

const waitForLeader = () => waitFor('a leader is elected', nodes => nodes.find(node => node.role === 'leader')).number

/** Waits until all running nodes have exactly these values. */
function waitForValues (expected) {
  const hasValues = ({ role, values }) => role === 'stopped' || JSON.stringify(values) === JSON.stringify(expected)
  waitFor(`all nodes have ${JSON.stringify(expected)}`, nodes => nodes.every(hasValues))
}

const first = waitForLeader()
cluster.write('boat', 'coracle')
waitForValues({ boat: 'coracle' })

cluster.stop(first)
const second = waitForLeader()
assert.notEqual(second, first)
cluster.write('paddle', 'ash')
waitForValues({ boat: 'coracle', paddle: 'ash' })

cluster.start(first)
waitForValues({ boat: 'coracle', paddle: 'ash' })
console.log('All nodes converged on the same values.')
