"""Runs `examples/order_service.py`."""

import json

import pytest
from starlette.testclient import TestClient

from examples import order_service
from tests.support.clusters import wait_until

PURCHASE = {"product": "tea", "count": 2, "card": "4242"}


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.setenv("SERVICE", json.dumps({"path": str(tmp_path / "data"), "timeout": 60}))
    with TestClient(order_service.app) as client:
        client.put("/products/tea", json={"price": "1.50", "stock": 3}).raise_for_status()
        yield client


def wait_until_paid(client, name):
    wait_until(lambda: client.get(f"/orders/{name}").json()["state"] == "paid", "the order is paid")


def test_an_order_is_placed_and_paid_once(client, caplog):
    caplog.set_level("INFO", order_service.log.name)
    for _ in range(2):
        assert client.put("/orders/a", json=PURCHASE).json()["total"] == "3.00"
    assert client.put("/orders/b", json=PURCHASE).json() == {"detail": "out of stock"}
    wait_until_paid(client, "a")
    assert client.get("/products").json() == {"tea": {"price": "1.50", "stock": 1}}
    assert client.get("/orders/b").status_code == 404
    assert len(client.app.state.shop.payments) == 0
    assert [text for text in caplog.messages if text.startswith("charged")] == ["charged 3.00 for order a"]


def test_a_failed_payment_is_listed_and_can_be_retried(client, monkeypatch):
    client.put("/orders/a", json=PURCHASE | {"card": "0002"}).raise_for_status()
    wait_until(lambda: client.get("/failed-payments").json(), "the payment has failed")
    assert client.get("/failed-payments").json() == [
        {"number": 1, "order": "a", "attempts": 3, "error": "RuntimeError: the card was declined"}
    ]
    assert client.get("/orders/a").json()["state"] == "placed"

    async def accept(card, amount, idempotency_key):
        pass

    monkeypatch.setattr(order_service, "charge", accept)
    assert client.post("/failed-payments/1/retry").status_code == 200
    wait_until_paid(client, "a")
    assert client.get("/failed-payments").json() == []
    assert client.post("/failed-payments/1/retry").status_code == 404
    assert client.post(f"/failed-payments/{10**30}/retry").status_code == 422
