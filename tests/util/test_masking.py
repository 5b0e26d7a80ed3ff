"""A command that is shown to others keeps its settings, and loses its passwords."""

import pytest

from gossip.platforms import shell
from gossip.util.masking import masked_command, masked_words


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        (["--hub_token", "abc", "--lr", "1"], ["--hub_token", "YOUR_HUB_TOKEN", "--lr", "1"]),
        (["--api-key=a b"], ["--api-key=YOUR_API_KEY"]),
        (["--dbPassword", "-x1"], ["--dbPassword", "YOUR_DB_PASSWORD"]),
        (["+logger.api_key=abc"], ["+logger.api_key=YOUR_LOGGER_API_KEY"]),
        (["env", "HF_TOKEN=abc", "python"], ["env", "HF_TOKEN=YOUR_HF_TOKEN", "python"]),
        (["hf_" + "x" * 34], ["YOUR_TOKEN"]),
        (["--db=mysql://ada:abc@db.test/runs"], ["--db=mysql://ada:YOUR_PASSWORD@db.test/runs"]),
        (["https://data.test/a?v=1&token=abc"], ["https://data.test/a?v=1&token=YOUR_TOKEN"]),
        (['{"lr": "1", "secret": "abc"}'], ['{"lr": "1", "secret": "YOUR_SECRET"}']),
        (["sh", "-c", "cd x && train --token abc"], ["sh", "-c", "cd x && train --token YOUR_TOKEN"]),
        (["sh", "-c", "HF_TOKEN=abc train $DATA"], ["sh", "-c", "HF_TOKEN=YOUR_HF_TOKEN train $DATA"]),
    ],
)
def test_secrets_are_replaced(given: list[str], shown: list[str]) -> None:
    assert masked_words(given) == shown
    assert shell.split(masked_command(shell.join(given))) == shown


@pytest.mark.parametrize(
    "command",
    [
        "python train.py --tokenizer gpt2 --max_tokens 512 --pad_token '<pad>' --label_key y",
        "python train.py --use_auth_token --lr 0.1 --token True",
        'python train.py --prompt "it\'s a dog" --data https://data.test:8080/a',
    ],
)
def test_other_options_stay(command: str) -> None:
    """The others must be able to paste the command."""
    assert masked_command(command) == command
