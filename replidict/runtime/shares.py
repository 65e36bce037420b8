"""`Shares` divides a limited resource, such as connections or memory, so that no access token can take all of it.

Rules:

1. Tokens leave an eighth of the resource to callers without a token.
2. After a request, a token may hold no more than was still free for tokens before it. So a token can take about half of
   what the other tokens don't use.
"""

from collections import Counter


class Shares:
    """How much each token holds, by its id. None stands for all callers without a token. Not thread-safe."""

    def __init__(self) -> None:
        self._held = Counter[str | None]()
        self.total = 0
        """How much all callers hold together."""

    def is_within_share(self, token_id: str | None, limit: int, amount: int = 1) -> bool:
        """Whether the rules let a caller have `amount` more, regardless of what callers without a token hold."""
        left = limit - limit // 8 - (self.total - self._held[None])
        return token_id is None or self._held[token_id] + amount <= left

    def take(self, token_id: str | None, limit: int, amount: int = 1) -> bool:
        """Take `amount` of a resource whose size is `limit`. Returns False, and takes nothing, if that is too much."""
        if self.total + amount > limit or not self.is_within_share(token_id, limit, amount):
            return False
        self._held[token_id] += amount
        self.total += amount
        return True

    def give_back(self, token_id: str | None, amount: int = 1) -> None:
        """Reverse `take`."""
        self._held[token_id] -= amount
        self.total -= amount
        if not self._held[token_id]:
            del self._held[token_id]
