"""What a person does on the control page."""

from murmura.node.machine.host.page_link import page_link
from testkit.patience import PATIENCE_S, until

_RECORD_ALARMS = """() => {
    window.alarms = new Set();
    const look = () => document.querySelectorAll(".bad, #problems li, #warnings li")
        .forEach((element) => alarms.add(element.textContent));
    new MutationObserver(look).observe(document.body, { subtree: true, childList: true, attributes: true });
    look();
}"""


def control_page(opened, node, width=1280, **options):
    """Open a real node's page, once it answers."""
    until(lambda: node.paths.socket.exists() and page_link(node.paths.state_dir))
    page = opened(node.ask("page")["link"], width, **options)
    page.set_default_timeout(1000 * PATIENCE_S)
    page.wait_for_selector("#controls")
    return page


def record_alarms(page):
    """Return a function that lists every error and warning that the page has shown from now on."""
    page.evaluate(_RECORD_ALARMS)
    return lambda: page.evaluate("[...alarms]")


def press(page, button):
    page.click(f'button:text-is("{button}")')


def expect_text(page, box, text):
    page.wait_for_selector(f'{box}:has-text("{text}")')


def save(page, **values):
    """Enter settings, and return what the page says about them."""
    page.evaluate("byId('limits').open = true")
    for name, value in values.items():
        page.fill(f"[name={name}]", str(value))
    press(page, "Save")
    return page.inner_text("#saved:not(.waiting, :empty)")


def tile(page, label):
    return page.inner_text(f'.figure:has(span:text-is("{label}")) b')
