"""Formats results as Markdown, and writes them into the README and docs/performance.md.

A page marks each generated block with `<!-- bench: NAME -->` and `<!-- end -->`. All blocks come from one run.
"""
import re
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", ROOT / "docs/performance.md"]
BLOCK = re.compile(r"(<!-- bench: ([a-z-]+) -->\n).*?(<!-- end -->)", re.DOTALL)

# Markdown by block name. A part's rows of the README's table have names that start with `headline`.
Blocks = dict[str, str]
Row = Iterable[str | float]


def text(cell: str | float) -> str:
    if isinstance(cell, str):
        return cell
    return f"{cell:,.0f}" if cell >= 100 or cell == int(cell) else f"{cell:.{1 if cell >= 10 else 2}f}"


def lines(*rows: Row) -> str:
    return "".join(f"| {' | '.join(map(text, row))} |\n" for row in rows)


def table(columns: list[str], rows: Iterable[Row]) -> str:
    return f"{lines(columns)}|{'---|' * len(columns)}\n{lines(*rows)}"


def write(blocks: Blocks) -> None:
    """Replaces every generated block. Changes no page if a block is missing."""
    headlines = "".join(rows for name, rows in blocks.items() if name.startswith("headline"))
    blocks = blocks | {"headlines": table(["Figure", "berth", "For comparison"], []) + headlines}
    pages = {page: BLOCK.sub(lambda it: f"{it[1]}\n{blocks[it[2]]}\n{it[3]}", page.read_text()) for page in PAGES}
    for page, content in pages.items():
        page.write_text(content)
