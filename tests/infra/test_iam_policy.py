"""The IAM policy allows exactly what the S3 requests in the code need."""

import json
import re

from botocore import xform_name

from tests.deployments.projects import PROJECT
from tiering.stores.objects.connection import load_models

READ = "GetObject GetObjectVersion"
WRITE = "PutObject PutObjectAcl PutObjectTagging PutObjectRetention PutObjectLegalHold"
DELETE = "DeleteObject DeleteObjectVersion"
# Any other operation needs the action of its own name.
ACTIONS = {
    "CompleteMultipartUpload": "PutObject",
    "CopyObject": f"{READ} {WRITE} GetObjectTagging GetObjectVersionTagging GetObjectAnnotation PutObjectAnnotation",
    "CreateMultipartUpload": WRITE,
    "DeleteObject": DELETE,
    "DeleteObjects": DELETE,
    "GetBucketLifecycleConfiguration": "GetLifecycleConfiguration",
    "GetObject": READ,
    "GetObjectLockConfiguration": "GetBucketObjectLockConfiguration",
    "HeadBucket": "ListBucket",
    "HeadObject": READ,
    "ListBuckets": "ListAllMyBuckets",
    "ListMultipartUploads": "ListBucketMultipartUploads",
    "ListObjectVersions": "ListBucketVersions",
    "ListObjectsV2": "ListBucket",
    "PutObjectLockConfiguration": "PutBucketObjectLockConfiguration",
    "UploadPart": "PutObject",
    "UploadPartCopy": f"{READ} PutObject",
}
RESOURCES = {"*": "account", "arn:aws:s3:::BUCKET": "bucket", "arn:aws:s3:::BUCKET/*": "object"}


def needed_permissions():
    source = "".join(path.read_text() for path in (PROJECT / "tiering/stores/objects").rglob("*.py"))
    names = set(re.findall(r'(?:client\.|")(\w+)', source))
    service = load_models().load_service_model("s3", "service-2")
    for operation, model in service["operations"].items():
        if xform_name(operation) in names:
            parameters = service["shapes"][model["input"]["shape"]]["members"]
            resource = "bucket" if "Bucket" in parameters else "account"
            if "Key" in parameters or operation == "DeleteObjects":
                resource = "object"
            yield from ((f"s3:{action}", resource) for action in ACTIONS.get(operation, operation).split())


def allowed_permissions():
    text = re.sub(r"YOUR-\w+-BUCKET", "BUCKET", (PROJECT / "infra/iam-policy.json").read_text())
    for statement in json.loads(text)["Statement"]:
        for action in statement["Action"]:
            if statement["Effect"] == "Allow" and action.startswith("s3:"):
                yield from ((action, RESOURCES[resource]) for resource in statement["Resource"])


def test_the_policy_allows_each_request_on_its_kind_of_resource_and_nothing_else():
    assert set(allowed_permissions()) == set(needed_permissions())
