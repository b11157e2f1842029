"""Resolves the annotations of a function one at a time, when a value needs one.

An annotation may name a class that is defined later, or that the module imports only under `TYPE_CHECKING`.
"""

from __future__ import annotations

import ast
import contextlib
import inspect
import sys
import typing
from collections.abc import Callable, Mapping
from inspect import Parameter
from types import SimpleNamespace
from typing import Final

from coterie.actors.errors import InvalidRequest, describe
from coterie.sdk.calls.signatures import annotation_text, signature_of
from coterie.sdk.calls.wrappers import innermost
from coterie.transport.interruptions import raise_if_interrupted

RESULT: Final = "return"  # This name stands for the return annotation. No parameter can have it.


class UnresolvedAnnotation(InvalidRequest):
    """An annotation has no value now. It may have one later."""


class Annotations:
    """The annotations of one function."""

    def __init__(self, function: Callable[..., object], names: Mapping[str, object]) -> None:
        self._function = function
        self._inner = innermost(function)
        self._names = names  # Annotations may use these variables of the scope that applied the decorator.
        self._imported: dict[str, object] = {}

    def resolve(self, name: str, may_import: bool = True) -> object:
        """Return the type of a parameter or of `RESULT`, or `Parameter.empty`.

        Args:
            may_import: Whether to carry out an import that the module leaves to type checkers. It may be circular while modules load.

        Raises:
            UnresolvedAnnotation: The message has the cause and the remedy.
        """
        # The signature is read again, because Python evaluates as many annotations as it can on each read.
        signature = signature_of(self._function)
        written = signature.return_annotation if name == RESULT else signature.parameters[name].annotation
        if written is Parameter.empty:
            return written
        holder, module = SimpleNamespace(__annotations__={name: written}), getattr(self._inner, "__globals__", {})
        while True:
            try:
                return typing.get_type_hints(holder, module, self._scope(module), include_extras=True)[name]
            except NameError as error:
                cause = self._import(error.name or "", module) if may_import else ""
                if cause is not None:
                    raise UnresolvedAnnotation(f"{error}{cause}; define or import it outside `if TYPE_CHECKING`") from None
            except Exception as error:  # noqa: BLE001 - An annotation can be any expression.
                raise_if_interrupted(error)
                raise UnresolvedAnnotation(f"the annotation `{annotation_text(written)}` raises {describe(error)}; correct it") from None

    def _scope(self, module: Mapping[str, object]) -> dict[str, object]:
        """Return the names that an annotation may use, besides those of its module."""
        owner = getattr(self._function, "__self__", self._function)
        owner = owner if isinstance(owner, type) else type(owner)
        nested = {name: each for name, each in vars(owner).items() if isinstance(each, type)}
        # The decorator may have been applied elsewhere, where the same name means another class.
        beside = "." in getattr(self._inner, "__qualname__", "") and "__builtins__" not in self._names
        scope = self._imported | nested | {name: each for name, each in dict(self._names).items() if beside or name not in module}
        return scope | {each.__name__: each for each in getattr(self._inner, "__type_params__", ())}

    def _import(self, name: str, module: Mapping[str, object]) -> str | None:
        """Carry out the module's import of a name. Returns None, or else the cause."""
        statement = None if name in self._imported else _import_of(name, str(module.get("__name__")))
        if statement is None:
            return ""
        scope = {each: module.get(each) for each in ("__name__", "__package__", "__spec__")}
        try:
            exec(statement, scope)  # The statement comes from the application's own source.
        except Exception as error:  # noqa: BLE001 - The imported module is application code.
            raise_if_interrupted(error)
            return f", and its import raises {describe(error)}"
        self._imported[name] = scope[name]
        return None


def _import_of(name: str, module: str) -> str | None:
    """Return the statements under a module's `if TYPE_CHECKING` that import a name."""
    found = []
    with contextlib.suppress(KeyError, OSError, TypeError, SyntaxError):  # The module may have no source.
        blocks = (node for node in ast.walk(ast.parse(inspect.getsource(sys.modules[module]))) if isinstance(node, ast.If))
        for statement in (each for block in blocks if ast.unparse(block.test).endswith("TYPE_CHECKING") for each in block.body):
            if isinstance(statement, (ast.Import, ast.ImportFrom)):
                statement.names = [each for each in statement.names if (each.asname or each.name.partition(".")[0]) == name]
                found += [ast.unparse(statement)] if statement.names else []
    return "\n".join(found) or None
