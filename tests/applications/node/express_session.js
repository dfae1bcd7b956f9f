// A session of express-session and connect-redis follows its user from node to node.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const http = require("node:http");
// Its name resolves only with `import`, which ignores NODE_PATH.
const { RedisStore } = require(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
const session = require("express-session");
const { createClient } = require("redis");
const { main, nodes } = require("./_common");

async function start(socket) {
  const store = new RedisStore({ client: await createClient({ socket }).connect() });
  const middleware = session({ store, secret: "test", resave: false, saveUninitialized: false });
  const web = http.createServer((request, response) =>
    middleware(request, response, () => {
      request.session.visits = (request.session.visits ?? 0) + 1;
      response.end(String(request.session.visits));
    }),
  );
  await once(web.listen(0, "127.0.0.1"), "listening");
  return { store, url: `http://127.0.0.1:${web.address().port}/` };
}

main(async () => {
  const sites = await Promise.all(nodes.map(start));
  let cookie = "";
  for (let visit = 1; visit <= 6; visit++) {
    const response = await fetch(sites[visit % 3].url, { headers: { cookie } });
    cookie = response.headers.get("set-cookie")?.split(";")[0] ?? cookie;
    assert.equal(await response.text(), String(visit));
  }
  assert.equal(await sites[0].store.length(), 1);
  await sites[1].store.clear();
  assert.equal(await sites[2].store.length(), 0);
});
