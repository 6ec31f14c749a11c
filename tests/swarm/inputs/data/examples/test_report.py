"""The report's size does not depend on the dataset's."""

from murmura.swarm.inputs.data.examples.report import DatasetReport


def test_report_is_bounded_and_escaped():
    report = DatasetReport()
    for number in range(1000):
        report.count_row()
        report.skip(f"reason {number}", "\x1b[2J")
        report.note("truncated", "a\nb")
        report.use_columns([f"\x07{number}"], {})
    lines = report.lines()
    assert "0 of 1,000 rows used" in lines
    assert len(lines) < 30
    assert all(line.isprintable() and len(line) < 300 for line in lines)
