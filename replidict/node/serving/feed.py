"""`Feed`: keeps one process's copy of the dict up to date. It is the base class of `LogFeed` and `EffectFeed`."""

from abc import ABC, abstractmethod

from replidict.fsm import commands as cmd


class Feed(ABC):
    """The log or the effects for one process."""

    @abstractmethod
    def send(self) -> int:
        """Send what is due. Returns how much of the step's budget that has used, roughly in bytes."""

    @property
    @abstractmethod
    def is_idle(self) -> bool:
        """Whether steps may skip the process until something concerns it, or its connection has room again."""

    @abstractmethod
    def replace_copy(self) -> None:
        """Send all keys again, because the process's copy may be from another log."""

    @abstractmethod
    def end(self) -> None:
        """Release everything, because the process has gone."""

    def accept(self, command: cmd.Batch | cmd.OpenSession, encoded: bytes) -> bytes | None:
        """Take note of a command that the process has sent. Returns what is to be sent to the leader, if anything."""
        return encoded

    def on_applied(self, index: int) -> None:  # noqa: B027 -- optional
        """Called when the process reports how far it has applied the log."""

    def report_progress(self, index: int = 0) -> None:  # noqa: B027 -- the log itself shows the progress
        """Tell the process how far the node has got, now and once more when it has applied the log up to `index`."""
