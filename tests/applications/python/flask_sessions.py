"""A session of Flask-Session follows its user from node to node."""

from _common import URLS
from flask import Flask, session
from flask_session import Session
from redis import Redis


def visit() -> str:
    session["visits"] = session.get("visits", 0) + 1
    return str(session["visits"])


def site(url: str) -> Flask:
    app = Flask(__name__)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=Redis.from_url(url))
    app.add_url_rule("/", view_func=visit)
    Session(app)
    return app


cookie = ""
for number, url in enumerate(URLS * 2, start=1):
    response = site(url).test_client(use_cookies=False).get("/", headers={"Cookie": cookie})
    cookie = response.headers["Set-Cookie"].split(";")[0]
    assert response.text == str(number)
