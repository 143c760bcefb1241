"""`manage.py dccache_migrate`: switches the entries of CACHES that use `Migration` to their new caches."""

from typing import Any

from django.conf import settings
from django.core.cache import caches
from django.core.management.base import BaseCommand, CommandError, CommandParser

from ....._base.text import escape_text, pluralize
from ..._migration import Migration, switch, switch_back


class Command(BaseCommand):
    """Copy and switch, or switch back."""

    help = "Copies the old caches and switches to the new ones. Run it when every worker uses the backend Migration."

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the command's options."""
        parser.add_argument("--undo", action="store_true", help="use the old caches again")

    def handle(self, *_: Any, **options: Any) -> None:
        """Run the command."""
        entries = {alias: caches[alias] for alias in settings.CACHES if isinstance(caches[alias], Migration)}
        if not entries:
            raise CommandError(
                "no entry of CACHES uses the backend distributed_consistent_cache.contrib.django.Migration; nothing "
                "was copied. Deploy that to every worker first"
            )

        try:
            if options["undo"]:
                switch_back(entries.values())
                self.stdout.write("The old caches are in use. The workers can return to the old backend.")
                return
            copied = switch(entries)
        except next(iter(entries.values()))._errors as error:
            raise CommandError(
                f"{escape_text(str(error))}. No entry of an old cache was lost. Run this again"
            ) from error

        for alias in entries:
            status = f"copied {pluralize(copied[alias], 'key')}" if alias in copied else "already switched"
            self.stdout.write(f"{alias}: {status}")
        self.stdout.write("The new caches are in use. Change BACKEND to end in Cache, and remove FROM.")
