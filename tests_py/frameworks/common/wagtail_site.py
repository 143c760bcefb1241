"""A Wagtail site with wagtail-cache and cached sessions, for `test_real_sites.py`. Load it before the workers fork."""

import os
from pathlib import Path

from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import include, path

APPS = ["auth", "contenttypes", "taggit", "wagtailcore", "wagtailadmin", "wagtailusers"]
TEMPLATE = {"wagtailcore/page.html": "{{ page.title }}"}

settings.configure(
    SECRET_KEY="s" * 50,
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    STATIC_URL="/static/",
    INSTALLED_APPS=[
        *("django.contrib.auth", "django.contrib.contenttypes", "taggit"),
        *("wagtail", "wagtail.admin", "wagtail.users", "wagtailcache"),
    ],
    MIDDLEWARE=[
        f"{__name__}.name_worker",
        "wagtailcache.cache.UpdateCacheMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "wagtailcache.cache.FetchFromCacheMiddleware",
    ],
    TEMPLATES=[
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "OPTIONS": {"loaders": [("django.template.loaders.locmem.Loader", TEMPLATE)]},
        }
    ],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": Path("site.db").absolute()}},
    # Creating the tables directly takes a fraction of the time.
    MIGRATION_MODULES=dict.fromkeys(APPS),
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    CACHES={
        "default": {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "LOCATION": os.environ["CACHE_URL"]}
    },
)


def name_worker(get_response):
    def middleware(request):
        response = get_response(request)
        response["X-Worker"] = os.getpid()
        return response

    return middleware


app = get_wsgi_application()

# Models can be imported only now.
from django.contrib import auth  # noqa: E402
from wagtail.models import Locale, Page, Site  # noqa: E402
from wagtail.signals import page_published  # noqa: E402
from wagtailcache.cache import clear_cache  # noqa: E402


def publish(_request, title):
    page = Page.objects.get(slug="home")
    page.title = title
    page.save_revision().publish()
    return HttpResponse()


def log_in(request, name):
    auth.login(request, auth.get_user_model().objects.create(username=name))
    return HttpResponse()


def account(request):
    request.session["token"] = os.urandom(8).hex()
    return HttpResponse(request.user.username)


urlpatterns = [
    path("publish/<title>", publish),
    path("login/<name>", log_in),
    path("account", account),
    path("", include("wagtail.urls")),
]
page_published.connect(lambda **_: clear_cache(), weak=False)

call_command("migrate", run_syncdb=True, verbosity=0, skip_checks=True)
Locale.objects.create(language_code="en")
home = Page.add_root(title="root").add_child(instance=Page(title="first", slug="home"))
Site.objects.create(hostname="localhost", root_page=home, is_default_site=True)
connection.close()
