"""Lets cosmic-ray list the possible changes of a tree, and draws a seeded sample."""

from __future__ import annotations

import ast
import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator

from tools.mutations.plugin import TARGETS

# These changes resemble mistakes. The other operators either crash at once, as `<<` for `+` does, or change nothing, as `==` for `is` does.
_COMPARISONS: Final = ("Eq_NotEq", "NotEq_Eq", "Is_IsNot", "IsNot_Is", "Lt_GtE", "LtE_Gt", "Gt_LtE", "GtE_Lt")
OPERATORS: Final = (
    *("AddNot", "ReplaceUnaryOperator_Delete_Not", "ReplaceAndWithOr", "ReplaceOrWithAnd", "ReplaceTrueWithFalse", "ReplaceFalseWithTrue"),
    *("ReplaceBreakWithContinue", "ReplaceContinueWithBreak", "ZeroIterationForLoop", "NumberReplacer"),
    *(f"ReplaceBinaryOperator_{each}" for each in ("Add_Sub", "Sub_Add", "Mul_Div")),
    *(f"ReplaceComparisonOperator_{each}" for each in _COMPARISONS),
)


class Change(NamedTuple):
    file: str
    line: int
    statement: int  # The first line of the innermost statement, by which coverage may report the changed line.
    operator: str
    occurrence: int

    def applied_to(self, source: str) -> str:
        return mutate_code(source, get_operator(f"core/{self.operator}")(), self.occurrence)


def _statements_in_functions(source: str) -> dict[int, int]:
    """Map each line in the body of a function to the first line of its statement."""
    functions = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    nodes = [node for function in functions for part in function.body for node in ast.walk(part) if isinstance(node, ast.stmt)]
    statements = {line: node.lineno for node in nodes for line in range(node.lineno, (node.end_lineno or 0) + 1)}
    stubs = {node.lineno for node in nodes if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)}
    return {line: first for line, first in statements.items() if line not in stubs}  # An overload has its `...` beside its signature.


def _without_effect(source: str) -> set[tuple[int, int]]:
    """Return the lines and columns at which no change alters behaviour: annotations, and `strict` of `zip`."""
    parts: list[ast.expr] = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.AnnAssign):
            parts.append(node.annotation)
        elif isinstance(node, ast.Call) and ast.unparse(node.func) == "zip":
            parts += [keyword.value for keyword in node.keywords]
    return {(node.lineno, node.col_offset) for part in parts for node in ast.walk(part) if isinstance(node, ast.Constant)}


def _changes_of(root: Path, file: Path) -> Iterator[Change]:
    source = file.read_text()
    statements = _statements_in_functions(source)
    skipped = _without_effect(source)
    operators = {name: get_operator(f"core/{name}")() for name in OPERATORS}
    counts: Counter[str] = Counter()
    for node in ast_nodes(get_ast(source)):
        for name, operator in operators.items():
            for (line, column), _ in operator.mutation_positions(node):
                if line in statements and (line, column) not in skipped:
                    yield Change(str(file.relative_to(root)), line, statements[line], name, counts[name])
                counts[name] += 1


def draw(root: Path, seed: int, size: int) -> list[Change]:
    files = sorted(file for folder in TARGETS for file in (root / folder).glob("*.py"))
    return random.Random(seed).sample([change for file in files for change in _changes_of(root, file)], size)
