"""A lender operates a real daemon from a real browser, at the width of a phone."""

import time

import pytest

from testkit.contract.members import Member
from testkit.node.processes import daemons
from testkit.patience import PATIENCE_S

pytestmark = pytest.mark.process


def test_a_lender_acts_through_the_page(opened, tmp_path_factory):
    folder = tmp_path_factory.mktemp("p")
    (text := folder / "text.txt").write_text("".join(f"Shelf {n} is full.\n" for n in range(900)))
    with daemons() as started:
        node = Member(folder / "n", "collective", started)
        (run := folder / "run.toml").write_text(
            f'name = "lent"\nmode = "collective"\n{node.command("config", "data", text).stdout}'
            "[model]\nlayers = 1\nwidth = 16\nheads = 2\ncontext = 8\n[training]\nsteps = 9000000\n"
        )
        node.start("--run", run, "--private", "--page", "--upload-mbit-s", 9)
        link = node.command("status", "--page").stdout.strip()
        address, secret = link.split("#")
        page = opened(address, 360)
        page.set_default_timeout(1000 * PATIENCE_S)

        def press(button, state):
            page.click(f'button:text-is("{button}")')
            page.wait_for_selector(f'#state:text-is("{state}")')

        assert "status --page" in page.inner_text("#problems li")
        page.goto(link)
        page.wait_for_selector("#figures >> text=tokens/s")
        assert page.url == address
        page.goto(f"{address}#wrong")
        page.wait_for_selector("#state:text-is('refused')")
        page.goto(address)
        press("Pause for 2 hours", "paused")
        assert "resumes in" in page.inner_text("#reason")
        press("Resume", "training")
        assert "text.txt" in page.inner_text("#sources")

        page.click("#limits summary")
        page.fill("[name=schedule_hours]", "<b>night</b>")
        assert page.input_value("[name=upload_mbit_s]") == "9"
        press("Save", "training")
        assert "<b>night</b>" in page.inner_text("#saved.bad")
        hour = time.localtime().tm_hour
        page.fill("[name=schedule_hours]", f"{(hour + 8) % 24}-{(hour + 9) % 24}")
        node.command("config", "set", "upload_mbit_s", 5)
        page.click('button:text-is("Save")')
        page.wait_for_selector("#saved:has-text('Saved')")
        page.fill("[name=download_mbit_s]", "8")  # while the node restarts to pause
        press("Save", "paused")
        page.wait_for_selector("#saved:has-text('Saved')")
        assert node.json("status")["limits"]["download_mbit_s"] == 8
        assert node.json("status")["limits"]["upload_mbit_s"] == 5
        press("Train now", "training")

        invite = node.json("invite")["invite"]
        assert invite not in page.content()
        page.click("#inviting summary")
        assert page.inner_text("#invite:not(:empty)") == f"murmura join {invite}"
        assert "STUN" in page.inner_text("#consent")
        page.click('button:text-is("No")')
        page.wait_for_selector("#consented:empty", state="attached")
        page.fill("#code", "mistyped")
        press("Connect", "training")
        assert "copy the whole code" in page.inner_text("#connected.bad")
        assert page.evaluate("document.documentElement.scrollWidth") <= 360
        assert secret not in node.daemon.log.read_text()
