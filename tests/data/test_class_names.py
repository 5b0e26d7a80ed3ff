"""Tests for matching a member's labels to the swarm's classes.

`Own` describes one member's local data. `begin_with` starts a swarm from the first member's data, and `in_form`
converts a joining member's data to that swarm's input format.
"""

from pathlib import Path

import pytest
from PIL import Image

from gossip.builtin.spec.members_data import Own, begin_with, count_samples_by_class, in_form
from gossip.commands.own import data_for_joining
from gossip.data.class_names import additional_classes, match_labels, same_class
from gossip.data.sources.opening import open_source
from gossip.data.sources.schema import INFER
from gossip.errors import DataError

SWARM_CLASSES = ["cat", "fox", "Küken", "butterfly", "bus", "red panda", "कि", "क"]


@pytest.mark.parametrize(
    ("label", "name"),
    [
        ("Cats", "cat"),
        ("FOXES ", "fox"),
        ("kuken", "Küken"),
        ("Küken", "Küken"),  # an accent stored as a character of its own
        ("butterflies", "butterfly"),
        ("buses", "bus"),
        ("Red_Panda", "red panda"),
        ("red-pandas", "red panda"),
        ("क", "क"),  # the mark in the similar class is a vowel, not an accent
        ("cattle", ""),
        ("wolf", ""),
    ],
)
def test_same_class_ignores_case_accents_and_plurals(label: str, name: str) -> None:
    """Members name their folders independently, on different systems."""
    assert same_class(label, SWARM_CLASSES) == name


def test_possible_typo_needs_confirmation() -> None:
    """Only the user knows whether "crow" is a typo of "cow". Names with different numbers never match."""
    matches = match_labels(["crow", "type 2", "Birds"], ["cow", "type 1", "bird"], {})
    assert (matches.names, matches.unsure) == ({"type 2": "", "Birds": "bird"}, {"crow": "cow"})
    assert match_labels(["crow"], ["cow"], {"Crow": ""}).names == {"crow": ""}


@pytest.mark.parametrize("label", ["unhealthy", "Not healthy", "non-healthy"])
def test_negated_name_is_another_class(label: str) -> None:
    """A name and its negation share most of their letters."""
    assert match_labels([label], ["healthy"], {}).names == {label: ""}


def test_numeric_codes_need_confirmation() -> None:
    """The label 1 may mean sick for one member and healthy for another. The classes 0 to 9 are assumed to be digits."""
    matches = match_labels(["0", "1"], ["0", "1"], {})
    assert (matches.names, matches.unsure) == ({}, {"0": "0", "1": "1"})
    assert match_labels(["0", "1"], ["0", "1"], {"0": "1", "1": "0"}).names == {"0": "1", "1": "0"}
    digits = [str(number) for number in range(10)]
    assert match_labels(digits, digits, {}).names == dict(zip(digits, digits, strict=True))


@pytest.mark.parametrize("answers", [{"dog": "cat"}, {"cats": "dog"}])
def test_class_mapping_with_an_unknown_name_is_rejected(answers: dict[str, str]) -> None:
    """The option --as maps a label to a class. A typo in it must not silently drop pictures."""
    with pytest.raises(DataError, match="no class 'dog'"):
        match_labels(["cats"], ["cat", "fox"], answers)


# Each of these strings lists pairs of names, in the format "a|b; c|d".
DIFFERENT_CLASS_PAIRS = (
    "CD4+|CD4-; CD4|CD4-; CD4+ T cells|CD4- T cells; ER+/PR-|ER-/PR+; A|A+; C|C++; C|C#; -1|1; class_-1|class_1; "
    "1.5|15; .5|5; 1.0|10; 1-10|11-0; 10²|102; <=50K|>50K; <5|≤5; x=0|x≠0; (0, 10]|[0, 10); 5%|5; cat|!cat; +|-; "
    "A|A'; stage II|stage III; vitamin A|vitamin B; typeA|typeB; typical|atypical; normal|abnormal; legal|illegal; "
    "cell infected|cell not infected; symptom|symptomless; giftig|ungiftig; essbar|nicht essbar; zdrowy|niezdrowy; "
    "здоровый|нездоровый; 合格产品|不合格产品; conocido|desconocido; gluten|gluten-free"
)
AMBIGUOUS_PAIRS = (
    "hypertension|hypotension; microcytic|macrocytic; abduction|adduction; with face mask|without face mask; "
    "afferent|efferent; can swim|can't swim; 検査結果陽性|検査結果陰性; "
    "18-25|18_25; 1.5|1-5; test positive|test negative; "
    "tehlikeli madde|tehlikesiz madde; male patient|female patient; type A|type AS; seropositive|seronegative"
)
SAME_CLASS_PAIRS = (
    "CD4-|cd4 \u2212; CD4+|CD4⁺; <=50K|<=50K.; <=50K|≤ 50k; COVID-19|covid19; 18-25|18 \u2013 25; No. 5|no 5; "
    "cat|'cat'; cat (wild)|Cat_wild; men's|mens; Ａ１|a1; CD4+ cell|cd4+_cells; "
    "한글|\u1112\u1161\u11ab\u1100\u1173\u11af"
)


def pairs_in_both_orders(pairs: str) -> list[list[str]]:
    return [pair.split("|")[::step] for pair in pairs.split("; ") for step in (1, -1)]


def test_signs_numbers_and_negations_distinguish_classes() -> None:
    for label, name in pairs_in_both_orders(DIFFERENT_CLASS_PAIRS):
        matches = match_labels([label], [name, "other"], {})
        assert (matches.names, matches.unsure) == ({label: ""}, {}), (label, name)


def test_possible_antonym_is_not_suggested() -> None:
    """Users tend to accept a suggestion, and a similar name may be an opposite that no word list covers."""
    for label, name in pairs_in_both_orders(AMBIGUOUS_PAIRS):
        matches = match_labels([label], [name, "other"], {})
        assert {**matches.names, **matches.unsure} == {label: ""}, (label, name)


def test_equivalent_symbols_match() -> None:
    for label, name in pairs_in_both_orders(SAME_CLASS_PAIRS):
        assert match_labels([label], [name, "other"], {}).names == {label: name}


def test_class_is_suggested_for_a_typo_or_an_equal_number() -> None:
    for label, name in pairs_in_both_orders("giraffe|girafe; tumour|tumor; red panda|red pnada; 7|07; 2|2.0"):
        assert match_labels([label], [name, "other"], {}).unsure == {label: name}


@pytest.mark.parametrize(("name", "other"), [("glass", "glasses"), ("A", "a"), ("ano", "año"), ("x1", "x-1")])
def test_distinct_local_labels_are_not_merged(name: str, other: str) -> None:
    matches = match_labels([name, other], [name, "z"], {})
    assert (matches.names, matches.unsure) == ({name: name}, {other: ""})
    assert additional_classes([name, other], [name, "z"]) == [other]


def test_folders_that_differ_in_case_are_one_class() -> None:
    assert match_labels(["Cat", "cat "], ["cat", "fox"], {}).names == {"Cat": "cat", "cat ": "cat"}
    assert additional_classes(["Cats", "fox"], ["cat"]) == ["fox"]


def test_hyphen_is_significant_if_classes_differ_by_symbols() -> None:
    assert same_class("x-1", ["x1", "x+1"]) == ""


@pytest.mark.parametrize("path_pattern", ["{0}_{2}.png", "{1}_{0}/{2}.png", "{0}_{1}/{2}.png"])
def test_symbols_in_file_and_folder_names_are_preserved(tmp_path: Path, path_pattern: str) -> None:
    for name in ("a", "a+", "a-", "b+"):
        for number in range(4):
            path = tmp_path / path_pattern.format(name, ("train", "test")[number % 2], number)
            path.parent.mkdir(exist_ok=True)
            Image.new("L", (4, 4)).save(path)
    assert open_source(tmp_path).classes == ("a", "a+", "a-", "b+")


def test_members_match_classes_that_contain_symbols(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))

    def table(name: str, *labels: str) -> Path:
        rows = [f"{number % 7},{number % 5},{label}" for label in labels for number in range(20)]
        (tmp_path / name).write_text("\n".join(["a,b,label", *rows]))
        return tmp_path / name

    recipe = begin_with(Own(data=table("1.csv", "CD4+", "hypotension")), ["CD4+", "CD4-", "<=5"]).recipe
    assert {*recipe.classes} == {"CD4+", "CD4-", "hypotension", "<=5"}
    second = table("2.csv", "CD4-", "hypertension", "<=4")
    with pytest.raises(DataError, match='add --as "hypertension=THEIRS"; to leave'):
        in_form(Own(data=second), recipe)
    local_data = data_for_joining(second, ["hypertension=", "<=4=<=5"], "", "", INFER, may_ask=False)
    assert count_samples_by_class(in_form(local_data, recipe)) == {"CD4-": 20, "<=5": 20}
