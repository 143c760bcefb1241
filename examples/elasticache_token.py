"""IAM authentication for ElastiCache: pass `credentials=elasticache_token` with a `rediss://` URL.

It follows AWS's token format, but has not been run against AWS.
"""

from botocore.auth import SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.session import Session


def elasticache_token(
    cache_name: str = "my-cache", user: str = "my-user", region: str = "eu-west-1"
) -> tuple[str, str]:
    # For a serverless cache, add "ResourceType": "ServerlessCache".
    request = AWSRequest("GET", f"https://{cache_name}/", params={"Action": "connect", "User": user})
    SigV4QueryAuth(Session().get_credentials(), "elasticache", region, expires=900).add_auth(request)
    return user, request.url.removeprefix("https://")
