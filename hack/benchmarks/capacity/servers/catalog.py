"""Keeps a catalog in memory, and answers GET /NUMBER with that page. Every sixth page consists of objects, and the others are
text."""

import json

from flask import Flask

with open("/data/pages", "rb", buffering=1 << 20) as file:
    PAGES = [line if number % 6 else json.loads(line) for number, line in enumerate(file)]


def show_page(number: int) -> bytes | list[dict[str, str]]:
    return PAGES[number]


application = Flask(__name__)
application.add_url_rule("/<int:number>", view_func=show_page)
