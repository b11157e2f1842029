"""Reads the application's annotations and type parameters."""

from __future__ import annotations

import annotationlib
import inspect
from abc import ABC, ABCMeta
from functools import partial
from types import GenericAlias, new_class
from typing import Any, Generic, cast, get_args

# An annotation without quotes may name a class that is defined later, or only for type checkers.
written_signature = partial(inspect.signature, annotation_format=annotationlib.Format.FORWARDREF)
written_annotations = partial(annotationlib.get_annotations, format=annotationlib.Format.FORWARDREF)


class WithoutABC(ABCMeta):
    """Leaves the empty class `ABC` out of the method resolution order of one class.

    Its generic subclasses then combine with mixins that have `ABC` and `Generic` in either order. Abstract methods need only `ABCMeta`.
    """

    def mro(cls) -> list[type]:
        order = [base for base in super().mro() if base is not ABC]
        # This metaclass would conflict with that of `Protocol`, and with the application's own.
        # It leaves at once, because Python turns off its cache of attributes for a class that still has a custom `mro`.
        cast(Any, cls).__class__ = ABCMeta
        return order


class Parameterized:
    """Stands for `Generic` in a class that also derives from one of pykka.

    A class with both would fix their order, so it could not be combined with the mixins that have the other order.
    """

    def __init_subclass__(cls, **kwargs: object) -> None:
        # An alias collects the type variables of its arguments.
        cast(Any, cls).__parameters__ = GenericAlias(tuple, vars(cls).get("__orig_bases__", ())).__parameters__
        super().__init_subclass__(**kwargs)

    def __class_getitem__(cls, arguments: object) -> object:
        if inherited := getattr(super(), "__class_getitem__", None):  # The method exists if the application has added `Generic` as a base.
            return inherited(arguments)
        if cls is Parameterized:
            return GenericAlias(cls, arguments)
        # `typing` checks and converts the arguments, and fills in their defaults.
        twin: Any = new_class(cls.__name__, (cast(Any, Generic)[vars(cls)["__parameters__"]],))
        return GenericAlias(cls, get_args(twin[arguments]))
