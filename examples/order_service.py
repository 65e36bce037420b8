"""An order service: FastAPI, pydantic models, a worker that charges each order, and a nightly report.

One transaction takes the items from the stock, stores the order and queues its payment. So there is never an order
without a job, or a job without an order. A payment that fails three times is kept as a failed job, until it is retried.

    export SERVICE='{"path": "data", "share": true}'
    uvicorn examples.order_service:app --workers 2

Then try it at http://localhost:8000/docs. `SERVICE` has the arguments of the dict; add `address`, `discover`,
`voter_count` and `secret` to run it on several hosts. There is no authentication, so don't expose it as it is.
"""

import json
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime
from decimal import Decimal
from enum import StrEnum
from typing import Annotated, Any

from fastapi import Depends, FastAPI, HTTPException, Path, Request
from pydantic import BaseModel, NonNegativeInt, PositiveInt

import replidict.aio
from replidict import Transaction
from replidict.aio import Job

log = logging.getLogger(__name__)
RETRY_DELAY = 5  # seconds after the first failed payment, and twice as many after the second


class Product(BaseModel):
    """Something to sell."""

    price: Decimal
    stock: NonNegativeInt


class Purchase(BaseModel):
    """What a customer asks for."""

    product: str
    count: PositiveInt
    card: str


class State(StrEnum):
    """How far an order has come."""

    PLACED = "placed"
    PAID = "paid"


class Order(BaseModel):
    """A purchase that the shop has accepted."""

    purchase: Purchase
    total: Decimal
    state: State = State.PLACED


class Payment(BaseModel):
    """The job of charging for an order."""

    order: str


class FailedPayment(BaseModel):
    """A job that has used up its attempts."""

    number: int
    order: str
    attempts: int
    error: str | None


async def charge(card: str, amount: Decimal, idempotency_key: str) -> None:
    """Stand in for a payment provider. A job can run twice, so a real provider needs the key to charge only once."""
    if card.endswith("0002"):
        raise RuntimeError("the card was declined")
    log.info("charged %s for order %s", amount, idempotency_key)


class Shop:
    """The typed views of the dict, and the handlers of its jobs."""

    def __init__(self, d: replidict.aio.AsyncDict[str, Any]) -> None:
        self.d = d
        self.products = d.sub("products/", type=Product, exact=True, keep_unknown=True)
        self.orders = d.sub("orders/", type=Order, exact=True, keep_unknown=True)
        self.payments = d.queue(
            "payments/", type=Payment, exact=True, max_attempts=3, time_limit=60, backoff=lambda n: n * RETRY_DELAY
        )
        self.reports = d.queue("reports/", type=datetime, exact=True)

    async def pay(self, job: Job[Payment]) -> None:
        """Charge for an order. Then mark it as paid and remove its job, both or neither."""
        name = job.value.order
        order = self.orders[name]
        await charge(order.purchase.card, order.total, name)

        def mark_paid(t: Transaction[str, Any]) -> None:
            orders = t.sub(self.orders)
            orders[name] = orders[name].model_copy(update={"state": State.PAID})
            job.done(t)

        await self.d.transact(mark_paid)

    async def report(self, job: Job[datetime]) -> None:
        """Record the revenue so far, under the date on which the job was due."""
        paid = [order.total for order in self.orders.values() if order.state is State.PAID]
        await self.d.set(f"revenue/{job.value:%Y-%m-%d}", sum(paid, Decimal(0)))


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """Open the dict, and run the workers and the schedule for as long as the application runs."""
    async with replidict.aio.open(**json.loads(os.environ["SERVICE"])) as d:
        shop = Shop(d)
        app.state.shop = shop
        async with (
            shop.payments.worker(shop.pay, concurrency=4),
            shop.reports.worker(shop.report),
            shop.reports.schedule("nightly", lambda due: due, cron="0 3 * * *"),
        ):
            yield


async def current_shop(request: Request) -> Shop:
    """Return the shop, once this process has seen all writes that were made before the request."""
    shop: Shop = request.app.state.shop
    await shop.d.barrier()
    return shop


CurrentShop = Annotated[Shop, Depends(current_shop)]
app = FastAPI(lifespan=lifespan)


@app.put("/products/{name}")
async def put_product(name: str, product: Product, shop: CurrentShop) -> None:
    """Set the price and the stock of a product."""
    await shop.products.set(name, product)


@app.get("/products")
async def list_products(shop: CurrentShop) -> dict[str, Product]:
    """Return all products."""
    return dict(shop.products.scan())


@app.put("/orders/{name}")
async def place_order(name: str, purchase: Purchase, shop: CurrentShop) -> Order:
    """Place an order. The client chooses its name, so it can safely repeat the request after a timeout."""

    def place(t: Transaction[str, Any]) -> Order:
        products = t.sub(shop.products)
        orders = t.sub(shop.orders)
        if (placed := orders.get(name)) is not None:
            if placed.purchase != purchase:
                raise HTTPException(409, "another order has this name")
            return placed
        product = products.get(purchase.product)
        if product is None or product.stock < purchase.count:
            raise HTTPException(409, "out of stock")
        product.stock -= purchase.count
        products[purchase.product] = product
        orders[name] = Order(purchase=purchase, total=product.price * purchase.count)
        shop.payments.put(Payment(order=name), t)
        return orders[name]

    return await shop.d.transact(place)


@app.get("/orders/{name}")
async def get_order(name: str, shop: CurrentShop) -> Order:
    """Return an order."""
    if (order := await shop.orders.get(name)) is None:
        raise HTTPException(404)
    return order


@app.get("/failed-payments")
async def failed_payments(shop: CurrentShop) -> list[FailedPayment]:
    """Return the failed jobs, with their last errors. `replidict jobs payments/ --state failed` shows them, too."""
    return [
        FailedPayment(number=job.number, order=job.value.order, attempts=job.attempts, error=job.error)
        for job in shop.payments.scan("failed", limit=100)
    ]


@app.post("/failed-payments/{number}/retry")
async def retry_payment(number: Annotated[int, Path(gt=0, lt=10**16)], shop: CurrentShop) -> None:
    """Give a failed job three more attempts."""
    if not await shop.payments.retry(number):
        raise HTTPException(404)
