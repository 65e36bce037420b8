"""Runs `examples/order_service.py`."""

import json
from datetime import UTC, datetime
from decimal import Decimal

import pytest
from starlette.testclient import TestClient

from examples import order_service
from tests.support.clusters import wait_until

PURCHASE = {"product": "tea", "count": 2, "card": "4242"}


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.setenv("SERVICE", json.dumps({"path": str(tmp_path / "data"), "timeout": 60}))
    monkeypatch.setattr(order_service, "RETRY_DELAY", 0.01)
    with TestClient(order_service.app) as client:
        client.put("/products/tea", json={"price": "1.50", "stock": 3}).raise_for_status()
        yield client


def wait_until_paid(client, name):
    wait_until(lambda: client.get(f"/orders/{name}").json()["state"] == "paid", "the order is paid")


def test_an_order_is_placed_and_paid_once(client, caplog):
    """Placing the same order twice reserves its stock and charges the card once. An order beyond the
    stock is refused.
    """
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
    """A payment that fails three times is listed, and succeeds when it is retried. Retrying it again, or with an
    impossible number, is an error.
    """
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


def test_the_nightly_report_adds_up_the_paid_orders(client):
    """The nightly report is scheduled, and its revenue includes only paid orders. The card "0002" is declined."""
    client.put("/orders/a", json=PURCHASE).raise_for_status()
    client.put("/orders/b", json=PURCHASE | {"count": 1, "card": "0002"}).raise_for_status()
    wait_until_paid(client, "a")
    shop = client.app.state.shop
    assert "reports/.schedules/nightly" in shop.d
    client.portal.call(shop.reports.put, datetime(2001, 2, 3, 3, tzinfo=UTC))  # run the report now
    wait_until(lambda: "revenue/2001-02-03" in shop.d, "the report is written")
    assert shop.d["revenue/2001-02-03"] == Decimal("3.00")
