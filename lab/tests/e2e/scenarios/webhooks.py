"""A kopf operator that registers its own webhooks, reached through the Service kopf/operator."""

import kopf

LABELS = {"managed-by": "operator"}


async def behind_service(handler):
    server = kopf.WebhookServer(port=9443, cafile="/tls.crt", certfile="/tls.crt", pkeyfile="/tls.key")
    async for config in server(handler):
        yield {"service": {"namespace": "kopf", "name": "operator", "port": 443}, "caBundle": config["caBundle"]}


@kopf.on.startup()
def configure(settings, **_):
    settings.admission.server = behind_service
    settings.admission.managed = "operator.example.com"


@kopf.on.mutate("v1", "pods", operations=["CREATE"], labels=LABELS)
def stamp(patch, userinfo, **_):
    patch.metadata.annotations["example.com/created-by"] = userinfo["username"]


@kopf.on.validate("v1", "pods", id="require-team", operations=["CREATE"], labels=LABELS)
def require_team(meta, warnings, **_):
    if "team" not in meta["labels"]:
        raise kopf.AdmissionError("a Pod needs the label team", code=403)
    warnings.append("the operator has checked this Pod")
