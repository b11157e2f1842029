"""Works out how the application expects a decorated function to be called.

A parameter with a default keeps it, unless its type or name asks for what coterie passes.
"""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
import re
import sys
from collections.abc import Callable
from inspect import Parameter, Signature
from pathlib import Path
from types import FunctionType
from typing import Final, ForwardRef, cast

from coterie.actors.errors import InvalidRequest
from coterie.actors.host_process.annotations import written_signature
from coterie.sdk.calls import wrappers

_VARIABLE: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_SCRIPTS: Final = ("__main__", "__mp_main__")
_RUN: Final = re.compile(r"\bRun\b")
_VALUE_TYPE: Final = re.compile(
    r"(\w+\.)*(Optional\[)?(\w+\.)*(str|bytes|int|float|bool|list|dict|set|tuple|date|datetime|timedelta|Path)\b"
)


def name_of(function: object) -> str:
    """Return the module and the name of a function, for messages."""
    while isinstance(function, functools.partial):  # The text of a partial would quote its arguments.
        function = function.func
    named = function if hasattr(function, "__qualname__") else type(function)
    module = getattr(named, "__module__", None)
    return f"{module}.{named.__qualname__}" if module else str(named.__qualname__)


def fingerprint(function: Callable[..., object]) -> str:
    """Return a function's identity, which is the same in all processes.

    That is its place and its required parameters. Both stay during a usual deploy, and however the module was started.
    """
    inner = wrappers.innermost(function)
    module = getattr(inner, "__module__", None) or ""
    if module in _SCRIPTS and hasattr(inner, "__code__"):
        module = _module_at(inner.__code__.co_filename)
    parameters = signature_of(function).parameters.values()
    required = [each.name for each in parameters if each.default is Parameter.empty and each.kind not in _VARIABLE]
    return f"{module}.{getattr(inner, '__qualname__', type(inner).__name__)}({', '.join(required)})"


def importable_module(function: Callable[..., object]) -> str:
    """Return the name under which a function's file is imported, or "".

    A script has that name too, and so has a file that uWSGI or mod_wsgi has loaded under a name of its own.
    """
    inner = wrappers.innermost(function)
    module = getattr(inner, "__module__", None) or ""
    if not hasattr(inner, "__code__"):
        return "" if module in _SCRIPTS else module
    file = inner.__code__.co_filename
    if file.startswith("<") or (module in _SCRIPTS and not hasattr(sys.modules.get(module), "__file__")):  # It is in a shell or a notebook.
        return ""
    is_imported = module not in _SCRIPTS and Path(file).stem in (module.rpartition(".")[2], "__init__")
    return module if is_imported else _module_at(file)


def _module_at(file: str) -> str:
    path = Path(file).absolute()
    packages = list(itertools.takewhile(lambda folder: (folder / "__init__.py").exists(), path.parents))
    return ".".join([*(folder.name for folder in reversed(packages)), path.stem])


def signature_of(function: Callable[..., object], own: bool = False) -> Signature:
    """Return the parameters that a caller must fill. Raises InvalidRequest.

    The annotations are as the author wrote them. `annotations` resolves them.

    Args:
        own: Return those of the outermost wrapper.
    """
    if isinstance(cast(object, function), classmethod):
        raise InvalidRequest(f"{name_of(function)} is not a function until its class exists; apply the decorator to `Class.method` instead")
    if not callable(function):
        raise InvalidRequest(f"{function!r:.80} is not a function; put the decorator in the line before `def`, or pass a bound method")
    if any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in (function, type(function).__call__)):
        raise _generator(function)
    try:
        inner, outer = written_signature(function), written_signature(function, follow_wrapped=not inspect.isfunction(function))
    except ValueError:
        raise InvalidRequest(f"the parameters of {name_of(function)} are unknown; call it from a function of your own") from None
    if own:
        return outer
    # `functools.wraps` shows the parameters of the inner function, even if the wrapper supplies some of them itself.
    if len(outer.parameters) != len(inner.parameters) and not any(each.kind in _VARIABLE for each in outer.parameters.values()):
        inner = outer.replace(parameters=[_annotated_like(each, inner) for each in outer.parameters.values()])
    first = next(iter(inner.parameters), "")
    owner = getattr(wrappers.innermost(function), "__qualname__", "").rpartition(".")[0]
    if first in ("self", "cls") and owner and not owner.endswith("<locals>") and _uses(function, first):
        bound = f"{'obj' if first == 'self' else 'Class'}.{getattr(function, '__name__', 'method')}"
        raise InvalidRequest(f"{name_of(function)} is a method without an object; apply the decorator to `{bound}` instead")
    return inner


def unsupplied(function: Callable[..., object]) -> tuple[Signature, bool]:
    """Return the parameters that its decorators leave to a function's caller.

    The second value is False if a decorator may supply some of these too.
    """
    signature, added = signature_of(function), wrappers.supplied(function)
    if added is None:
        return signature, False
    left, by_keyword = list[Parameter](), False
    for place, each in enumerate(signature.parameters.values()):
        if place < added.leading and each.kind in (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD):
            continue
        if each.name in added.keywords and each.kind in (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY):
            by_keyword = True  # The later parameters become keyword-only, because a positional argument would take this parameter's place.
        elif not by_keyword or each.kind is Parameter.VAR_KEYWORD:
            left.append(each)
        elif each.kind is not Parameter.VAR_POSITIONAL:
            left.append(each.replace(kind=Parameter.KEYWORD_ONLY))
    return signature.replace(parameters=left), True


def _annotated_like(parameter: Parameter, inner: Signature) -> Parameter:
    return parameter.replace(annotation=inner.parameters.get(parameter.name, parameter).annotation)


def _uses(function: Callable[..., object], name: str) -> bool:
    """Return whether a function reads a parameter. If not, any value will do."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code is not None and any(
        name in (each.argval if isinstance(each.argval, tuple) else (each.argval,))
        for each in dis.get_instructions(code)
        if each.opcode in dis.haslocal or each.opcode in dis.hasfree
    )


def _generator(function: object) -> InvalidRequest:
    """A call would not run the body, so records and runs would count as handled."""
    return InvalidRequest(f"{name_of(function)} must not be a generator; remove `yield`")


def body_runs(function: Callable[..., object]) -> Callable[..., object]:
    """Return `function`, or for a wrapped generator one that checks that it ran.

    Only a call shows whether the wrapper iterates over the generator.
    """
    inner = inspect.unwrap(function)
    if not (inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner)):
        return function

    def call(*args: object, **kwargs: object) -> object:
        result = function(*args, **kwargs)
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise _generator(function)
        return result

    return call


def job_caller(function: Callable[..., object]) -> tuple[Callable[..., object], bool]:
    """Return what to call for a job, and whether its one argument is the `Run`.

    Raises InvalidRequest.
    """
    (signature, certain), call = unsupplied(function), body_runs(function)
    parameters = [each for each in signature.parameters.values() if not _is_bound(function, each)]
    taker = next(filter(_asks_for_run, parameters), None)
    if not certain and _supplied(function, parameters):
        if taker is None or taker is parameters[0] or taker.kind is Parameter.POSITIONAL_ONLY:
            return call, taker is not None
        keyword = taker.name
        return (lambda run: call(**{keyword: run})), True
    if taker is None and parameters and parameters[0].default is Parameter.empty and parameters[0].kind is not Parameter.VAR_KEYWORD:
        taker = parameters[0]
        if taker.kind is Parameter.KEYWORD_ONLY or (_VALUE_TYPE.match(annotation_text(taker.annotation)) and _uses(function, taker.name)):
            raise InvalidRequest(
                f"the function gets only a Run, but {name_of(function)} needs {taker.name!r}; give it a default, or use functools.partial"
            )
    by_position = taker is not None and taker is parameters[0] and taker.kind is not Parameter.KEYWORD_ONLY
    keywords = [taker.name] if taker is not None and not by_position else []
    try:
        signature.bind(*[None] * by_position, **dict.fromkeys(keywords))
    except TypeError as error:
        raise InvalidRequest(f"the function gets only a Run: {error} in {name_of(function)}") from None
    return (lambda run: call(**{keywords[0]: run})) if keywords else call, taker is not None


def _supplied(function: Callable[..., object], parameters: list[Parameter]) -> bool:
    """Return whether a job's decorator supplies its other required parameters."""
    required = [each for each in parameters if each.default is Parameter.empty and each.kind not in _VARIABLE and not _asks_for_run(each)]
    if not required:
        return False
    if not any(each.kind in _VARIABLE for each in signature_of(function, own=True).parameters.values()) and type(function) is FunctionType:
        return False  # The wrapper's own signature says exactly what it takes.
    # If there is a further parameter, the decorator may supply that parameter, and the first one takes the `Run` under another name.
    return (
        (wrappers.passing(function) == "more" and len(parameters) == 1)
        or len(required) > 1
        or any(map(_asks_for_run, parameters))
        or _is_resource(required[0])
    )


def _is_resource(parameter: Parameter) -> bool:
    text = annotation_text(parameter.annotation)
    return text.rpartition(".")[2] not in ("", "Any", "object") and not _VALUE_TYPE.match(text)


def _asks_for_run(parameter: Parameter) -> bool:
    if parameter.kind in _VARIABLE:
        return False
    annotation = annotation_text(parameter.annotation)
    by_name = parameter.name.lstrip("_") == "run" and (parameter.default is None or parameter.default is Parameter.empty)
    return bool(_RUN.search(annotation)) or (by_name and not _VALUE_TYPE.match(annotation))


def annotation_text(annotation: object) -> str:
    """Return an annotation as text, since only type checkers may know its names."""
    if annotation is Parameter.empty:
        return ""
    annotation = annotation.__forward_arg__ if isinstance(annotation, ForwardRef) else annotation
    return annotation.strip("'\"") if isinstance(annotation, str) else inspect.formatannotation(annotation)


def _is_bound(function: object, parameter: Parameter) -> bool:
    return isinstance(function, functools.partial) and parameter.name in function.keywords


def is_option(function: object, parameter: Parameter) -> bool:
    """Return whether a topic function's parameter keeps its default.

    Otherwise it can take the content of a record, as `order: Order | None = None` does.
    """
    default = parameter.default
    if _is_bound(function, parameter):
        return True
    if default is Parameter.empty or default is None or isinstance(default, bytes) or parameter.name in ("data", "payload"):
        return False
    return parameter.annotation is Parameter.empty or parameter.kind is Parameter.KEYWORD_ONLY


def is_redefinition(before: Callable[..., object], new: Callable[..., object]) -> bool:
    """Return whether `new` is a later version of `before`, as in a notebook.

    Two lambdas, two closures, or two definitions in one file are different functions.
    """
    old, code = (getattr(inspect.unwrap(each), "__code__", None) for each in (before, new))
    if old is None or code is None:
        return True
    if old is code or code.co_name == "<lambda>":
        return False
    return bool(old.co_filename != code.co_filename or old.co_firstlineno == code.co_firstlineno or code.co_filename.startswith("<"))
