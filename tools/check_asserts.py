"""Reject assertions that cannot fail, such as `assert call() or True`, which ruff accepts.

python tools/check_asserts.py FOLDER...
"""

from __future__ import annotations

import ast
import sys
from pathlib import Path


def constant_truth(node: ast.expr) -> bool | None:
    """Return the truth value that an expression always has, or None if it depends on the run."""
    match node:
        case ast.Constant(value):
            return bool(value)
        case ast.Lambda() | ast.GeneratorExp():
            return True
        case ast.Tuple(items) | ast.List(items) | ast.Set(items):
            return any(not isinstance(each, ast.Starred) for each in items) or None
        case ast.UnaryOp(ast.Not(), operand):
            truth = constant_truth(operand)
            return None if truth is None else not truth
        case ast.BoolOp(operator, operands):
            truths, decisive = (
                {constant_truth(each) for each in operands},
                isinstance(operator, ast.Or),
            )
            if decisive in truths:
                return decisive
            return None if None in truths else not decisive
    return None


def main() -> int:
    findings = [
        f"{path}:{node.lineno}: this assertion is always true"
        for folder in sys.argv[1:]
        for path in sorted(Path(folder).rglob("*.py"))
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Assert) and constant_truth(node.test)
    ]
    print("\n".join(findings) or "Every assertion can fail.")
    return int(bool(findings))


if __name__ == "__main__":
    sys.exit(main())
