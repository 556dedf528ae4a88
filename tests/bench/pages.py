"""Formats results as Markdown, and writes them into the README and docs/performance.md.

A page marks each generated block with `<!-- bench: NAME -->` and `<!-- end -->`. All blocks come from one run.
"""
import re
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
README, PERFORMANCE = ROOT / "README.md", ROOT / "docs/performance.md"
BLOCK = re.compile(r"(<!-- bench: ([a-z-]+) -->\n).*?(<!-- end -->)", re.DOTALL)

# Markdown by block name. A part's rows of the README's table have names that start with `headline`.
Blocks = dict[str, str]
Row = Iterable[str | float]


def text(cell: str | float) -> str:
    """Prints a number with two significant digits."""
    if isinstance(cell, str):
        return cell
    if cell == 0:
        return "0"
    rounded = f"{cell:.1e}"
    exponent = int(rounded.partition("e")[2])
    return f"{float(rounded):,.{max(0, 1 - exponent)}f}"


def exact(count: float) -> str:
    """Prints a count that is an input or is deterministic, and so must not be rounded."""
    return f"{count:,.0f}"


def lines(*rows: Row) -> str:
    return "".join(f"| {' | '.join(map(text, row))} |\n" for row in rows)


def table(columns: list[str], rows: Iterable[Row]) -> str:
    return f"{lines(columns)}|{'---|' * len(columns)}\n{lines(*rows)}"


def marker_errors(tables: Iterable[str]) -> list[str]:
    """Describes each block that a page lacks, and each marker that a run with these tables would not fill."""
    errors = []
    for page, expected in (README, {"run", "headlines"}), (PERFORMANCE, {"run", *tables}):
        found = {it[2] for it in BLOCK.finditer(page.read_text())}
        path = page.relative_to(ROOT)
        errors += [f"{path} lacks `<!-- bench: {name} -->` or an `<!-- end -->`" for name in sorted(expected - found)]
        errors += [f"no part fills `<!-- bench: {name} -->` in {path}" for name in sorted(found - expected)]
    return errors


def write(blocks: Blocks) -> None:
    """Replaces every generated block. Changes no page if the blocks and the markers differ."""
    if errors := marker_errors(name for name in blocks if not name.startswith("headline")):
        raise RuntimeError("\n".join(errors))
    headlines = "".join(rows for name, rows in blocks.items() if name.startswith("headline"))
    blocks = blocks | {"headlines": table(["Figure", "berth", "For comparison"], []) + headlines}
    for page in README, PERFORMANCE:
        page.write_text(BLOCK.sub(lambda it: f"{it[1]}\n{blocks[it[2]]}\n{it[3]}", page.read_text()))
