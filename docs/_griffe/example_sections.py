"""For the reference: has griffe show the section "Example:" of a docstring as code, as it does with "Examples:", and
show `**options` as the separate arguments that Python shows."""

from __future__ import annotations

import inspect
import re
from typing import Any

import griffe

SECTION = re.compile(r"^Example:\n((?:    .*\n?|\n)+)", re.MULTILINE)


def as_code(section: re.Match[str]) -> str:
    """The section, with a heading that griffe knows and a body that it shows as code."""
    body = section[1].rstrip()
    return f"Examples:\n{body}\n" if ">>>" in body else f"Examples:\n    ```python\n{body}\n    ```\n"


class ExampleSections(griffe.Extension):  # type: ignore[misc]
    """Renames the section in each docstring, and fences examples that are no dialogue with the interpreter; takes the
    place of `**options` with its arguments."""

    def on_instance(self, *, obj: Any, **_: Any) -> None:
        """Called by griffe with each module, class, function and attribute that it has read."""
        if obj.docstring:
            obj.docstring.value = SECTION.sub(as_code, obj.docstring.value)
        if isinstance(obj, griffe.Function) and "Unpack[" in str(obj.parameters and obj.parameters[-1].annotation):
            del obj.parameters[obj.parameters[-1].name]
            for name, each in inspect.signature(griffe.dynamic_import(obj.path)).parameters.items():
                if each.kind is each.KEYWORD_ONLY and name not in obj.parameters:
                    kind, default = griffe.ParameterKind.keyword_only, repr(each.default)
                    shown = re.sub(r"replidict\.[\w.]+\.|^'|'$", "", inspect.formatannotation(each.annotation))
                    obj.parameters.add(griffe.Parameter(name, annotation=shown, kind=kind, default=default))
