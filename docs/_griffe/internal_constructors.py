"""For the reference: hides the constructors of locks, watches and the other objects that only a dict creates."""

import griffe


class InternalConstructors(griffe.Extension):
    """Removes `__init__` from each class of the two APIs, unless its docstring documents the arguments."""

    def on_class_members(self, *, cls: griffe.Class, **_: object) -> None:
        """Called by griffe once it has read a class."""
        documented = cls.docstring is not None and "Args:" in cls.docstring.value
        if cls.path.startswith(("replidict.api.", "replidict.aio.")) and not documented:
            cls.members.pop("__init__", None)
