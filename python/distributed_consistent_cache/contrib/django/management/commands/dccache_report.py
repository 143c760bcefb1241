"""`manage.py dccache_report`: `dccache report` for an entry of CACHES, with that entry's URLs and credentials."""

from typing import Any

from django.conf import settings
from django.core.cache import caches
from django.core.management.base import BaseCommand, CommandError, CommandParser

from ....._base.text import escape_text
from ....._core import CacheError, mask_urls
from ....._report.command import add_output_arguments, show
from ... import Cache


class Command(BaseCommand):
    """Print or serve the report."""

    help = "Explains the hit rate of a cache, across all workers."

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the command's options."""
        parser.add_argument("alias", nargs="?", default="default", help="the entry of CACHES (default: default)")
        add_output_arguments(parser)

    def handle(self, *_: Any, **options: Any) -> None:
        """Run the command."""
        name = f"CACHES[{mask_urls(options['alias'])!r}]"
        if options["alias"] not in settings.CACHES:
            raise CommandError(f"{name} does not exist. Choose from: {escape_text(', '.join(settings.CACHES))}")

        backend = caches[options["alias"]]
        if not isinstance(backend, Cache):
            raise CommandError(f"{name} does not use the backend distributed_consistent_cache.contrib.django.Cache")
        if not backend._shared.is_multiprocess:
            raise CommandError(
                f"{name} is private to each process, so no other can report on it. Call cache.cache.stats() in the "
                "worker, or set LOCATION to a server or to local://NAME"
            )

        try:
            show(backend.cache, options, self._write)
        except (CacheError, ValueError, OSError) as error:
            raise CommandError(escape_text(str(error))) from error

    def _write(self, text: str) -> None:
        self.stdout.write(text)
        self.stdout.flush()
