"""How the tests start Chromium, and the screens that they try."""

ARGUMENTS = [
    "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync",
]  # fmt: skip

LAPTOP = {"width": 1280, "height": 900}
PHONE = {"width": 390, "height": 844}
