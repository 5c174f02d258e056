"""Text with labels or tags is not taken for prose, and the summary says how prose was divided."""

import pytest

from tests.jobs.data_files import texts_and_labels
from wavelet.jobs.summary import summarize

TEXTS = ["The oak, I think, is sound", "My elm, alas, rots", "An ash, they say, burns well", "That fir, too, leans"]
REPEATED = [text.replace(",", "") for text in TEXTS] * 5


@pytest.mark.parametrize("case", [str, str.lower])
@pytest.mark.parametrize("labels", [["keep", "fell"], ["KEEP", "FELL"], ["1", "0"], ["Spam", "Ham"]])
@pytest.mark.parametrize(
    "form", ["{1} {0}", "{1}: {0}", "[{1}] {0}", "{1} - {0}", "{0} ({1})", "{0} => {1}", "{0} {1}"]
)
def test_a_label_on_each_line(remedies, form, labels, case):
    texts = list(map(case, TEXTS))
    written = list(map(form.format, texts, labels * 2, strict=True))
    classified, whole = remedies("\n".join(written), "seem to have labels", "txt")
    assert (texts_and_labels(classified), whole.texts) == ((texts, labels * 2), written)


@pytest.mark.filterwarnings("ignore:.*only line")
def test_labels_that_are_no_words_need_not_repeat(remedies):
    labels = ["TREE:sound", "TREE:ill", "WOOD:fuel", "TREE:bent"]
    content = "\n".join(map("{} {}".format, labels, TEXTS, strict=True))
    classified, _ = remedies(content, "'TREE:sound' in line 1", "txt", flags="--task classification")
    assert texts_and_labels(classified) == (TEXTS, labels)


def test_a_title_does_not_hide_the_labels_of_a_short_file(read):
    with pytest.raises(ValueError, match="'keep' in line 2"):
        read("\n".join(["Trees", *map("{} {}.".format, ["keep", "fell"] * 3, REPEATED[:6], strict=True)]), "txt")


@pytest.mark.parametrize(
    "content",
    [
        "-DOCSTART- -X- O\n\nAda NNP B-PER\nsings VBZ O\n. . O\n",
        "B-tree\toak\nO\tgrows\n",
        "# text = Ada sings\n1\tAda\tPROPN\t_\n2\tsings\tVERB\t_\n\n1\tOaks\tNOUN\t_\n2\tgrow\tVERB\t_\n",
        "The/at oak/nn grows/vbz ./.\nAda/np sings/vbz\n",
        "Ada_B-PER sings_O\nOaks_O grow_O\n",
        "plant an [oak](tree) here\nfell the [elm](tree)\n",
        "(3 (2 Oaks) (3 thrive))\n(1 (2 Elms) (0 rot))\n",
    ],
)
def test_tags_on_words(remedies, content):
    (whole,) = remedies(content, "words seem to have tags.*token_classification", "txt")
    assert whole.texts == list(filter(None, content.splitlines()))


@pytest.mark.parametrize(
    "texts",
    [
        REPEATED,
        [text.lower() for text in REPEATED],
        [f"Day {number} {text}" for number, text in enumerate(REPEATED)],
        [f"{number}. {text}." for number, text in enumerate(TEXTS)],
        [f"- {text}" for text in TEXTS],
        [f"{name} plants {count} trees." for name in ("Ada", "Bo") for count in range(5)],
        [f"{word} are {count} trees felled?" for word in ("how", "why") for count in range(5)],
        ["A model writes <|endoftext|> at the end.", *TEXTS],
        [f"{text}.<|endoftext|>" for text in TEXTS],
    ],
)
def test_prose_has_an_example_on_each_line(read, texts):
    examples = read("\n".join(texts), "txt")
    assert texts_and_labels(examples) == (texts, None)
    assert summarize(examples, 1, 0)[1].startswith("Each line is one example.")


@pytest.mark.parametrize("marker", ["\n<|endoftext|>\n", " <|endoftext|>\n", "\n\n<|end_of_text|>", "\n</s>\n"])
@pytest.mark.parametrize("flags", ["", "--task lm"])
def test_markers_divide_stories(read, marker, flags):
    stories = [f"Ada: {text}.\n\nBo: So it is." for text in TEXTS]
    examples = read(marker.join([*stories, ""]).replace("\n", " \n"), "txt", flags)
    assert examples.texts == stories
    assert "between end-of-text markers" in summarize(examples, 1, 0)[1]
