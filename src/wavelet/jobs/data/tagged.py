"""Tells prose from text that has a label on each line, or a tag on each word."""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence

from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data import forms
from wavelet.jobs.data.values import Record, as_number, spread

MOST_LINES = 0.9  # the share of lines that must agree, which allows for a header and a few stray lines
OR_WHOLE_LINES = "To use the whole lines, give `--task lm`"

_MIN_LINES_BESIDE_A_STRAY = 6  # a short file may have a title too, but fewer lines could agree by chance
_NUMBER = r"[+-]?\d+(?:\.\d+)?"
_LABEL = rf"(?P<label>{_NUMBER}|\w[\w /&-]{{0,39}})"
_WORD = rf"(?P<label>{_NUMBER}|[+-]|[#@]?\w[\w:/=.,-]{{0,58}}\w|\w)"
_BRACKETED = rf"[\[(<{{]\|?{_LABEL}\|?[\])>}}]"
_DASH = r"(?:[-\u2013\u2014=]{1,3}>?|:{1,3}|#{1,3})"
DELIMITED = (
    re.compile(rf"(?P<text>.*[^\s;,|@#:])\s{{0,3}}(?:[;,|@#]|::)[\s;,|@#:]{{0,6}}{_LABEL}"),
    re.compile(rf"{_LABEL}\s{{0,3}}(?:[;|]+|,(?! ))(?P<text>.+)"),  # "Well, ..." is prose
)
_AFTER_SENTENCE = (
    re.compile(r"(?P<text>.*[.!?]) +(?P<label>[\w-]{1,40})"),
    re.compile(r"(?P<text>.*\S) +(?P<label>-?\d)"),
)
_MARKED = (
    re.compile(rf"{_BRACKETED}:?(?P<text>.+)"),
    re.compile(rf"(?P<text>.+){_BRACKETED}"),
    re.compile(rf"{_LABEL}(?:: |\t| {_DASH} )(?P<text>.+)"),
    re.compile(rf"(?P<text>.+)(?:: |\t| {_DASH} ){_LABEL}"),
)
_FIRST_WORD = re.compile(rf"{_WORD}[,:]?\s+(?P<text>\S.*)")
_LAST_WORD = re.compile(rf"(?P<text>.*\S)\s+{_WORD}")
_EVIDENT_LABEL = re.compile(r"[A-Za-z_]+[:_=][\w:=-]+|[+-]?\d\.\d+|(?i:pos(itive)?|neg(ative)?|neutral|spam|ham)")
"""A label such as ``LOC:city``, ``get_refund``, ``0.75`` or ``spam``, which need not repeat."""
_FUNCTION_WORD = re.compile(
    r"the|an?|this|that|there|i|you|he|she|it|we|they|my|our|how|wh(at|o|y|en|ere|ich)|is|are|do|does|can|in|on|and"
)
_SPAN_TAG = re.compile(r"O|[BIESLUM][-_]\S+|[BI]")
_WORD_TAG = re.compile(r"[A-Z][A-Z\d$_-]{0,15}|\W{1,2}")
_TAGGED_WORD = re.compile(r"\S+[/_|]([A-Za-z][A-Za-z$*+-]{0,15}|\W{1,2})")
_TAGGED_SPAN = re.compile(r"\w\]\(\w+\)|\[\w+ : \w|\w ?</([A-Z]{3,}|e\d)>|<START:\w|^\(([A-Z]+|\d) \(")
"""Entities as Rasa, MASSIVE, MUC and OpenNLP write them, or a tree in brackets."""


def pattern_of_labels(lines: Sequence[str]) -> re.Pattern[str] | None:
    """Return the pattern that divides nearly every line into the groups ``text`` and ``label``, if there is one."""
    sample = _sample(lines)
    for pattern in (*DELIMITED, *_MARKED, *_AFTER_SENTENCE, _FIRST_WORD, _LAST_WORD):
        matches = [match for line in sample if (match := pattern.fullmatch(line))]
        if _are_most(len(matches), len(sample)) and _are_labels(matches, pattern):
            return pattern
    return None


def pattern_of_classes(lines: Sequence[str], classes: Collection[str]) -> re.Pattern[str] | None:
    """Return the pattern by which nearly every line has one of these casefolded classes, or without any a number."""
    sample = _sample(lines)
    for pattern in (*DELIMITED, *_MARKED, *([pattern_of_labels(sample)] if sample else ())):
        labels = [match["label"].casefold() for line in sample if pattern and (match := pattern.fullmatch(line))]
        num_known = sum(label in classes if classes else as_number(label) is not None for label in labels)
        if num_known >= max(1, MOST_LINES * len(sample)):
            return pattern
    return None


def labelled_lines(lines: Sequence[str], pattern: re.Pattern[str]) -> Iterator[Record]:
    """Return the two parts of each line as the columns 1 and 2."""
    for number, line in enumerate(lines, 1):
        if line.strip():
            match = pattern.fullmatch(line.strip())
            cells = match.groups() if match else ()
            yield f"line {number}", {str(column): cell.strip() for column, cell in enumerate(cells, 1)}


def has_labels(lines: Sequence[str], pattern: re.Pattern[str], *, is_for_predictions: bool = False) -> ValueError:
    """Return the error for lines in which `pattern` finds labels. It names the options that read those labels."""
    text, label = str(pattern.groupindex["text"]), str(pattern.groupindex["label"])
    place, cells = next(record for record in labelled_lines(lines, pattern) if record[1])
    finding = f"its lines seem to have labels, such as {cells[label]!r} in {place}"
    options = f"--text {quoted(f'{{{text}}}')}"
    if is_for_predictions:
        return ValueError(f"{finding}. Give `{options}` to leave them out, or `--text-column text` for the whole lines")
    return ValueError(
        f"{finding}. To predict them, give `{options} --label {quoted(f'{{{label}}}')}`. {OR_WHOLE_LINES}"
    )


def check_words_have_no_tags(lines: Sequence[str], *, could_be_prose: bool) -> None:
    """Raise a ValueError for a word with its tags on each line, as in CoNLL, or for tags inside sentences.

    ``could_be_prose`` says that the file is not known to be a table. Only then are tags inside sentences looked for.
    """
    sample = _sample(lines)
    num_gaps = sum(not line.strip() for line in lines[1:-1])
    has_sentences = 0 < num_gaps < (len(lines) - 2) / 2  # and is not only double-spaced
    if _has_column_of_tags(sample, has_sentences) or (could_be_prose and _has_inline_tags(sample)):
        prose = f". {OR_WHOLE_LINES}" if could_be_prose else ""
        raise ValueError(f"its words seem to have tags, as in {sample[0][:60]!r}. {forms.TOKEN_CLASSIFICATION}{prose}")


def _sample(lines: Sequence[str]) -> list[str]:
    """Return a sample of the non-blank lines, without comment lines such as those of CoNLL-U and PubMed RCT."""
    filled = [line.strip() for line in spread([line for line in lines if line.strip()])]
    return [line for line in filled if not line.startswith(("# ", "##", "-DOCSTART-"))] or filled


def _are_most(count: int, total: int) -> bool:
    return count >= max(2, MOST_LINES * total) or count >= max(_MIN_LINES_BESIDE_A_STRAY, total - 1)


def _are_labels(matches: Sequence[re.Match[str]], pattern: re.Pattern[str]) -> bool:
    labels = [match["label"] for match in matches]
    do_repeat = len(set(labels)) <= len(labels) / 2
    if pattern in DELIMITED:
        return do_repeat or all(as_number(label) is not None for label in labels)
    if pattern in _AFTER_SENTENCE:
        return do_repeat
    if len(set(labels)) == 1:
        return False
    if _are_most(sum(bool(_EVIDENT_LABEL.fullmatch(label)) for label in labels), len(labels)):
        return True
    return do_repeat and (pattern in _MARKED or _stand_apart(matches, pattern))


def _stand_apart(matches: Sequence[re.Match[str]], pattern: re.Pattern[str]) -> bool:
    """Whether the first or last word of each line is a label, although only a space separates it from the text."""
    pairs = {(match["label"], match["text"]) for match in matches}
    counts = Counter(label for label, _ in pairs)
    if len({word for _, text in pairs for word in text.split()}) <= len(counts):  # no more words than labels
        return False
    if sum(count for label, count in counts.items() if _FUNCTION_WORD.fullmatch(label.lower())) > len(pairs) / 2:
        return False
    if pattern is _FIRST_WORD:
        if sum(text[0].isupper() and not label.istitle() for label, text in pairs) > len(pairs) / 2:
            return True
        if sum(label.istitle() and not text[0].isupper() for label, text in pairs) > len(pairs) / 2:
            return False
    elif len({(label, text.split()[-1]) for label, text in pairs}) < 2 * len(counts):  # the words end fixed phrases
        return False
    return sum(count for count in counts.values() if count > 1) >= MOST_LINES * len(pairs)  # prose has rare words


def _has_column_of_tags(sample: Sequence[str], has_sentences: bool) -> bool:
    rows = [line.split() for line in sample]
    ((width, count),) = Counter(map(len, rows)).most_common(1)
    if width < 2 or not _are_most(count, len(rows)):
        return False
    for column in zip(*(row for row in rows if len(row) == width), strict=True):
        are_spans = "O" in column and all(map(_SPAN_TAG.fullmatch, column))
        are_tags = has_sentences and sum(bool(_WORD_TAG.fullmatch(cell)) for cell in column) >= MOST_LINES * count
        if (are_spans or are_tags) and len({cell for cell in column if cell[0].isalpha()}) > 1:
            return True
    return False


def _has_inline_tags(sample: Sequence[str]) -> bool:
    def is_tagged(line: str) -> bool:
        words = line.split()
        return bool(_TAGGED_SPAN.search(line)) or (len(words) > 1 and all(map(_TAGGED_WORD.fullmatch, words)))

    return sum(map(is_tagged, sample)) > len(sample) / 2
