"""Normalizes column names, lists the usual names for each role, and detects columns that only identify examples."""

import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data.values import as_number

TEXT_COLUMNS = ("text", "sentence", "content", "question", "review")
LABEL_COLUMNS = ("label", "labels", "category", "class", "intent", "sentiment")
SCORE_COLUMNS = ("score", "similarity_score", "relatedness_score")
CHAT_COLUMNS = ("messages", "conversations", "conversation")
PAIRS = (
    ("text", "text_pair"),
    ("sentence1", "sentence2"),
    ("sentence_1", "sentence_2"),
    ("sentence_a", "sentence_b"),
    ("text1", "text2"),
    ("text_a", "text_b"),
    ("question1", "question2"),
    ("premise", "hypothesis"),
    ("question", "passage"),
    ("question", "sentence"),
    ("query", "passage"),
)
PROMPT_COLUMNS = ("instruction", "prompt", "question", "input")
CONTEXT_COLUMNS = ("input", "context")
ANSWER_COLUMNS = ("completion", "answer", "output", "response", "answerkey")
SYSTEM_COLUMNS = ("system", "system_prompt", "system_message", "systeminstruction", "system_instruction")
HISTORY_COLUMNS = ("history", "chat_history")
CHOICE_COLUMNS = ("choices", "options", "endings")
REASONING_COLUMNS = ("thinking", "reasoning", "reasoning_content", "rationale", "cot", "complex_cot")

TRAINING = re.compile(r"(?<![a-z])train(ing)?(set)?(?![a-z])")
HELD_OUT = re.compile(
    r"(?<![a-z])((public|private)?test(ing)?|val(id|idate|idation)?|dev|eval|h[eo]ld[ _-]?out)(set)?(?![a-z])"
)
PLACEHOLDER = "?"
"""Marks the part of a suggested command-line option that the user must fill in."""

_MAX_NAME_LENGTH = 1000
_NAMES_IN_USE: WeakValueDictionary[str, str] = WeakValueDictionary()
"""JSON records repeat their keys, and so share one object per key. A cache of a fixed size would fail wide rows."""
IDENTIFYING_NAME = re.compile(
    r"(.*_)?(id|idx|uid|uuid|guid|index|hash|url|link|date|time|timestamp)|(created|updated)(_at)?"
    r"|unnamed:_\d+|_index_level_\d+_"
)
BOOKKEEPING = re.compile(
    rf"{IDENTIFYING_NAME.pattern}|source|lang(uage)?|dataset|license|author|user(_?name)?|annotator|model|genre"
    r"|meta(data)?|schema_?version"
)
"""Names of columns that say where an example comes from."""
_CODE = re.compile(r"(?=.*\d)(?=.*[A-Za-z])[\w.:/-]+", re.ASCII)
_ADDRESS_OR_DATE = re.compile(r"<?(\w+://|urn:|www\.)\S+|[^\s@]+@[^\s@]+\.\w+|\d{4}-\d\d-\d\d([T ][\d:.+Z-]+)?")


class TemplateName(str):
    """The text of a template, as the name of the column that it fills."""

    __slots__ = ()


class _ColumnName(str):
    """A normalized name that remembers how its file spells it, and is spelled so in every formatted message."""

    __slots__ = "__weakref__", "written"
    written: str

    def __format__(self, spec: str) -> str:
        return format(self.written, spec)

    def __repr__(self) -> str:
        return repr(self.written)


class Columns(NamedTuple):
    """The column name for each role. None means that the role is unused or, in a request, is to be detected."""

    text: str | None = None
    pair: str | None = None
    label: str | None = None
    answer: str | None = None

    def names(self) -> list[str]:
        """Return the columns that have a role."""
        return [name for name in self if name]

    def flags(self) -> str:
        """Return the command-line options that choose these columns."""
        chosen = {role: as_written(name) for role, name in self._asdict().items() if name}
        return " ".join(f"{self.option(role)} {quoted(name)}" for role, name in chosen.items())

    def templates(self) -> str:
        """Return the options that choose these columns or fields by templates."""
        return Columns(*(name and _as_template(name) for name in self)).flags()

    def option(self, role: str) -> str:
        """Return the option that gives a role its column or its template."""
        if not isinstance(getattr(self, role), TemplateName):
            return f"--{role}-column"
        return "--prompt" if role == "text" and self.answer else f"--{role}"


def _as_template(name: str) -> str:
    is_writable = not (isinstance(name, TemplateName) or re.search("[{}]", name))
    return TemplateName(f"{{{name}}}") if is_writable else name


def normalize(name: str) -> str:
    """Return a column name without differences of case and spacing. A long text is no name, and stays as it is."""
    if len(name) > _MAX_NAME_LENGTH:
        return name
    return re.sub(r"[\s_-]+", "_", unicodedata.normalize("NFC", name).strip()).casefold()


def column_name(cell: str) -> str:
    """Return the normalized name of a column, from which `as_written` gets the user's spelling back.

    ``cell`` is the column's name as it is written, such as a cell of a table's header.
    """
    if (known := _NAMES_IN_USE.get(cell)) is not None:
        return known
    name = _NAMES_IN_USE[cell] = _ColumnName(normalize(cell))
    name.written = " ".join(cell.split())
    return name


def as_written(name: str) -> str:
    """Return a column's name as its file spells it. An f-string does this by itself, but ``join`` does not."""
    return name.written if isinstance(name, _ColumnName) else name


def usual_pair(present: Collection[str]) -> tuple[str, str] | None:
    """Return the two columns whose names mark them as a pair of texts. A column ``text`` is always one of them."""
    pairs = (pair for pair in PAIRS if set(pair) <= set(present))
    return next((pair for pair in pairs if "text" in pair or "text" not in present), None)


def ignoring(*columns: str) -> str:
    """Return the options that ignore these columns."""
    return " ".join(f"--ignore-column {quoted(as_written(name))}" for name in columns)


def column_names(cells: Sequence[str], place: str, needed: Collection[str] | None = None) -> list[str]:
    """Normalize a header. A repeated name raises a ValueError if it is ``needed``, as all are by default."""
    names, seen = list(map(column_name, cells)), Counter[str]()
    for index, name in enumerate(names):
        if name and seen[name]:
            if needed is None or name in needed:
                raise ValueError(f"{place} has two columns named {name!r}: rename one")
            names[index] = column_name(f"{name}.{seen[name]}")  # as pandas numbers them
        seen[name] += 1
    return names


def is_identifying(name: str, values: Sequence[Any]) -> bool:
    """Whether a column only identifies examples, judging by its name or its values.

    ``label_id`` does not, since it holds classes. Numeric values alone are no sign, since they could be ratings.
    """
    is_numbered_class = name.rpartition("_")[0] in (*LABEL_COLUMNS, "target", "topic", "type")
    return bool(IDENTIFYING_NAME.fullmatch(name) and not is_numbered_class) or are_identifiers(values)


def are_identifiers(values: Sequence[Any]) -> bool:
    """Whether the values are addresses or dates, or each is a code of its own, such as ``a0f3``."""
    if not all(isinstance(value, str) for value in values) or all(as_number(value) is not None for value in values):
        return False
    are_codes = all(map(_CODE.fullmatch, values)) and len(set(values)) == len(values)
    return are_codes or all(map(_ADDRESS_OR_DATE.fullmatch, values))
