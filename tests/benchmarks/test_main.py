import pytest

from benchmarks.__main__ import BENCHMARKS, main


@pytest.mark.thorough
@pytest.mark.parametrize("name", BENCHMARKS)
def test_a_benchmark_prints_its_help(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main([name, "--help"])
    assert ended.value.code == 0
    printed = capsys.readouterr().out
    assert f"benchmarks {name}" in printed
    assert "option_strings" not in printed  # argparse takes "% a" in a help text for a format


@pytest.mark.thorough
@pytest.mark.parametrize("command", ["churn --rounds 2", "soak --minutes 0.2"])
def test_a_run_that_is_too_short_to_measure_is_refused(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(command.split())
    assert "give at least" in capsys.readouterr().err
