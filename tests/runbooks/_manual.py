"""Reads commands from the operations manual, and records which procedures were read."""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BLOCK = re.compile(r"^ *```\w*\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
INSTRUCTION = re.compile(r"^1\. |^(?!\|).*\b[Rr]un \[?`coracle ", re.MULTILINE)

used: set[str] = set()


@dataclass
class Section:
    """The text from one heading to the next, named like a link to it: `recovery.md#back-up-a-cluster`."""

    name: str
    text: str = ""

    def block(self, number: int = 0) -> str:
        used.update([self.name, f"{self.name} block {number}"])
        return textwrap.dedent(BLOCK.findall(self.text)[number])

    def inline(self, start: str) -> str:
        """Returns the first code span that begins with `start`."""
        used.add(self.name)
        spans = [span for span in re.findall(r"`([^`\n]+)`", BLOCK.sub("", self.text)) if span.startswith(start)]
        assert spans, f"{self.name} does not mention `{start}`"
        return spans[0]

    def procedures(self) -> list[str]:
        """Names each code block, or else the section itself if it has numbered steps or says to run a command."""
        blocks = [f"{self.name} block {number}" for number in range(len(BLOCK.findall(self.text)))]
        return blocks or ([self.name] if INSTRUCTION.search(self.text) else [])


def read_sections() -> dict[str, Section]:
    sections: list[Section] = []
    for page in sorted((ROOT / "docs/operations").glob("*.md")):
        is_code = False
        for line in page.read_text().splitlines(keepends=True):
            is_code ^= line.lstrip().startswith("```")
            if line.startswith("#") and not is_code:
                anchor = re.sub(r"[^\w -]", "", line.lower()).strip().replace(" ", "-")
                sections.append(Section(f"{page.name}#{anchor}"))
            else:
                sections[-1].text += line
    return {section.name: section for section in sections}


MANUAL = read_sections()
