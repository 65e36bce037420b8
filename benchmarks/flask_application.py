"""The application of the benchmark `flask`: the same code on every store."""

from __future__ import annotations

import threading
from time import perf_counter

from flask import Flask, Response, jsonify
from waitress import create_server  # type: ignore[import-untyped]

from benchmarks.measured_system import Store

THREADS = 8
LINES = 4000
"""How many lines an order has. Rendering them takes several milliseconds."""


def serve(store: Store, write_times: list[float]) -> int:
    """Serve the application on loopback, in the background, and return its port. The duration of each write is added
    to `write_times`."""
    app = Flask(__name__)

    @app.post("/orders/<customer>")
    def order(customer: str) -> Response:
        lines = [{"item": f"item-{n}", "count": n % 7, "price": round(n * 1.19, 2)} for n in range(LINES)]
        response = jsonify(customer=customer, lines=lines)
        began = perf_counter()
        store.set(f"last-order/{customer}", b"x" * 100)
        write_times.append(perf_counter() - began)
        return response

    server = create_server(app, host="127.0.0.1", port=0, threads=THREADS)
    threading.Thread(target=server.run, daemon=True).start()
    return int(server.effective_port)
