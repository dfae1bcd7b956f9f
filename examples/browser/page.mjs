// Shows the cluster, and passes the user's actions on.

import { Cluster, MODULE } from './cluster.mjs'

const REFRESH_MS = 100
/** Longest step of the cluster's clock. Browsers slow down the timers of hidden pages, and the cluster's clock slows down with them. */
const STEP_MS_MAX = 1000
const NEWS_MAX = 200

const news = document.querySelector('#news')

/** Adds a line, and scrolls to it unless the user reads earlier ones. */
function report (text) {
  const isAtEnd = news.scrollTop + news.clientHeight >= news.scrollHeight - 5
  const line = document.createElement('p')
  line.textContent = text
  news.append(line)
  if (news.children.length > NEWS_MAX) news.firstChild.remove()
  if (isAtEnd) news.scrollTop = news.scrollHeight
}

/** Replaces a text only if it differs, so that a selection stays. */
function setText (element, text) {
  if (element.textContent !== text) element.textContent = text
}

/** Adds a card for a node. Returns the function that updates it. */
function addCard (cluster, number) {
  const card = document.querySelector('template').content.cloneNode(true).firstElementChild
  const button = card.querySelector('button')
  card.querySelector('h2').textContent = `Node ${number}`
  button.addEventListener('click', () => {
    if (card.dataset.role === 'stopped') cluster.start(number)
    else cluster.stop(number)
  })
  document.querySelector('#nodes').append(card)
  return node => {
    card.dataset.role = node.role
    const values = Object.entries(node.values).map(([key, value]) => `${key} = ${value}`).join(', ')
    for (const field of card.querySelectorAll('dd')) {
      setText(field, String({ ...node, values }[field.dataset.of] ?? '') || '–')
    }
    setText(button, `${node.role === 'stopped' ? 'Start' : 'Stop'} node ${number}`)
  }
}

async function load () {
  const response = await fetch(MODULE)
  if (!response.ok) throw new Error(`${MODULE} not found. See README.md for the build command.`)
  const seed = new URLSearchParams(location.search).get('seed')
  return Cluster.load(await response.arrayBuffer(), Number(seed ?? 1))
}

news.replaceChildren()
try {
  const cluster = await load()
  const cards = [1, 2, 3].map(number => addCard(cluster, number))
  document.querySelector('form').addEventListener('submit', event => {
    event.preventDefault()
    const { key, value } = event.target.elements
    cluster.write(key.value, value.value)
  })
  let last = performance.now()
  setInterval(() => {
    const now = performance.now()
    cluster.advance(Math.min(now - last, STEP_MS_MAX))
    last = now
    const state = cluster.state()
    state.nodes.forEach((node, place) => cards[place](node))
    state.news.forEach(line => report(`${line.seconds.toFixed(1)} s: ${line.text}`))
  }, REFRESH_MS)
} catch (error) {
  report(`Failed to start the cluster: ${error.message}`)
}
