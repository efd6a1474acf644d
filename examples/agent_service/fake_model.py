"""A stand-in for a language model and its tools. `python fake_model.py` serves it on port 8001.

Whatever the question, it looks up an order and its payment, asks to refund it, and reports the outcome.
A reply is a line of JSON for each word, and then one with the whole reply. Each line counts the tokens so far.
"""

import json
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

PROMPT_TOKENS = 100


def reply_to(messages: list[dict[str, Any]]) -> dict[str, Any]:
    results = [message["results"] for message in messages if message["role"] == "tool"]
    tools: list[str] = []
    if not results:
        text, tools = "I will look up the order.", ["find_order", "find_payment"]
    elif len(results) == 1:
        text, tools = "It was paid, so I can refund it.", ["refund"]
    elif results[-1] == "denied" or "error" in results[-1][0]:
        text = "I have not refunded it."
    else:
        text = "I have refunded it."
    return {"role": "model", "text": text, "calls": [{"tool": tool, "arguments": {"order": 17}} for tool in tools]}


class FakeModel(ThreadingHTTPServer):
    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.refusals = 0
        """How many of the next requests get the status 429."""
        self.tool_errors: list[int] = []
        """The statuses with which the next requests for tools fail."""
        self.tools: dict[str, str] = {}
        """The tools that were used, by idempotency key."""

    def pause(self, _before: str) -> None:
        """Take some time before a word or a tool. Tests replace this."""
        time.sleep(0.2)


class Handler(BaseHTTPRequestHandler):
    server: FakeModel  # type: ignore[mutable-override]

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with suppress(ConnectionError):  # A cancelled task closes its connection.
            if self.path == "/tools":
                self.use_tool(body["tool"])
            elif self.server.refusals:
                self.server.refusals -= 1
                self.send_response(429)
                self.send_header("Retry-After", "30")
                self.end_headers()
            else:
                self.chat(reply_to(body))

    def use_tool(self, tool: str) -> None:
        self.server.pause(tool)
        if self.server.tool_errors:
            self.send_error(self.server.tool_errors.pop(0))
            return
        self.server.tools[self.headers["Idempotency-Key"]] = tool
        self.send_response(200)
        self.end_headers()
        self.send_line(status="ok")

    def chat(self, reply: dict[str, Any]) -> None:
        self.send_response(200)
        self.end_headers()
        words = reply["text"].split()
        for count, word in enumerate(words, 1):
            self.server.pause(word)
            self.send_line(text=f"{word} ", tokens=PROMPT_TOKENS + count)
        self.send_line(reply=reply, tokens=PROMPT_TOKENS + len(words))

    def send_line(self, **fields: object) -> None:
        self.wfile.write(json.dumps(fields).encode() + b"\n")


if __name__ == "__main__":
    FakeModel(8001).serve_forever()
