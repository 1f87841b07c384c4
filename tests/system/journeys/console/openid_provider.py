"""Runs an OpenID provider: Django OAuth Toolkit, with the users ann (group shop) and bob (no group).

Usage: openid_provider.py PORT REDIRECT_URI. The current folder has its key, provider.pem, and gets its database. The client
`console` is public, and `confidential` has the secret `a:b+c secret`. Each user's password is its name.
"""

import pathlib
import sys
from typing import ClassVar

import django
from django.conf import settings
from django.core.management import call_command

PORT, REDIRECT_URI = sys.argv[1:]
LOGIN_PAGE = """<form method="post">{% csrf_token %}{{ form }}<input type="hidden" name="next" value="{{ next }}"><button>Log in</button></form>"""

settings.configure(
    SECRET_KEY="of a test",
    ALLOWED_HOSTS=["localhost"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions", "oauth2_provider"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware", "django.contrib.auth.middleware.AuthenticationMiddleware", f"{__name__}.one_login"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "provider.db"}},
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    TEMPLATES=[{
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "OPTIONS": {"loaders": [("django.template.loaders.locmem.Loader", {"registration/login.html": LOGIN_PAGE}), "django.template.loaders.app_directories.Loader"]},
    }],
    STATIC_URL="/static/",
    OAUTH2_PROVIDER={
        "OIDC_ENABLED": True,
        "OIDC_RSA_PRIVATE_KEY": pathlib.Path("provider.pem").read_text(),
        "OIDC_ISS_ENDPOINT": f"http://localhost:{PORT}/o",
        "PKCE_REQUIRED": True,
        "SCOPES": {"openid": "Your identity", "groups": "Your groups"},
        "OAUTH2_VALIDATOR_CLASS": f"{__name__}.WithGroups",
    },
)
django.setup()

# Django's models can be imported only after the setup.
from django.contrib.auth.models import Group, User
from django.contrib.auth.views import LoginView
from django.http import JsonResponse
from django.urls import include, path
from oauth2_provider.models import Application
from oauth2_provider.oauth2_validators import OAuth2Validator


def one_login(respond):
    """Refuses a client that names itself both in the header and in the form, as Okta does."""

    def check(request):
        if "authorization" in request.headers and "client_id" in request.POST:
            return JsonResponse({"error": "invalid_request", "error_description": "two client credentials"}, status=400)
        return respond(request)

    return check


class WithGroups(OAuth2Validator):
    oidc_claim_scope: ClassVar = OAuth2Validator.oidc_claim_scope | {"groups": "groups"}

    def get_additional_claims(self, request):
        return {"sub": request.user.username, "groups": [group.name for group in request.user.groups.all()]}


urlpatterns = [path("o/", include("oauth2_provider.urls")), path("accounts/login/", LoginView.as_view())]

call_command("migrate", verbosity=0)
User.objects.create_user("ann", password="ann").groups.add(Group.objects.create(name="shop"))
User.objects.create_user("bob", password="bob")
for name, kind in (("console", "public"), ("confidential", "confidential")):
    flow = {"authorization_grant_type": "authorization-code", "algorithm": "RS256", "redirect_uris": REDIRECT_URI}
    Application.objects.create(name=name, client_id=name, client_type=kind, client_secret="a:b+c secret", **flow)
call_command("runserver", f"127.0.0.1:{PORT}", "--noreload", "--skip-checks")
