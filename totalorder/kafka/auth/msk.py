"""Amazon MSK IAM: the cluster's region, and tokens whose principal stays the same when they are renewed."""

import os
import re
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from totalorder.errors import EnvironmentProblem, SettingsError
from totalorder.kafka.auth.logins import MskLogin

SESSION_NAME = "totalorder"
"""The role session name unless the user sets one. It is part of the principal, which MSK does not let a connection
change, and botocore's default contains the current time."""
_REGION = re.compile(r"\.kafka(?:-serverless)?\.([a-z0-9-]+)\.amazonaws\.com(?:\.cn)?:")


def region_of(servers: Iterable[str]) -> str:
    """Returns the region in the servers' host names, or else the environment's. Raises SettingsError."""
    named = (found[1] for server in servers if (found := _REGION.search(server.lower())))
    if region := next(named, None) or os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION"):
        return region
    raise SettingsError(
        "Unknown AWS region: the bootstrap servers are not host names of Amazon MSK", remedy="Set AWS_REGION"
    )


def signer(login: MskLogin, region: str) -> Callable[[], tuple[str, int]]:
    """Returns a function that signs a token and returns it with its expiry in milliseconds since 1970.

    Raises EnvironmentProblem if AWS's signer is not installed.
    """
    try:
        from aws_msk_iam_sasl_signer import MSKAuthTokenProvider
    except ImportError as error:
        raise EnvironmentProblem(
            "MSK IAM needs the package aws-msk-iam-sasl-signer-python, which is not installed",
            remedy="Install the `msk` extra from the checkout or URL that totalorder came from (in a checkout: "
            "pip install '.[msk]')",
        ) from error
    chain = _chain(login, region, MSKAuthTokenProvider.DEFAULT_STS_SESSION_NAME)
    return partial(MSKAuthTokenProvider.generate_auth_token_from_credentials_provider, region, chain)


def _chain(login: MskLogin, region: str, role_session_name: str) -> Any:
    """Returns the login's provider of credentials. `role_session_name` is the default for the login's own role."""
    from botocore.credentials import CredentialProvider, Credentials
    from botocore.exceptions import NoCredentialsError
    from botocore.session import Session

    class Chain(CredentialProvider):  # type: ignore[misc]
        def load(self) -> Any:
            session = Session(profile=login.profile)
            profiles = session.full_config["profiles"]
            profiles.setdefault("default", {})  # A role that the environment names takes its defaults from here.
            for profile in profiles.values():
                profile.setdefault("role_session_name", login.session_name or SESSION_NAME)
            if not session.get_config_variable("region"):  # STS needs one, and botocore does not read AWS_REGION.
                session.set_config_variable("region", region)
            if (credentials := session.get_credentials()) is None:
                raise NoCredentialsError
            if login.profile or not login.role_arn:  # The profile comes first in the Java library too.
                return credentials.get_frozen_credentials()
            name = login.session_name or role_session_name
            role = session.create_client("sts").assume_role(RoleArn=login.role_arn, RoleSessionName=name)["Credentials"]
            return Credentials(role["AccessKeyId"], role["SecretAccessKey"], role["SessionToken"])

    return Chain()
