"""Runs the documented examples of the Python client for API objects: typed models, custom resources and the dynamic client."""

import json
import os
import tempfile
import threading
import unittest
import uuid
from collections.abc import Callable
from typing import Any

import yaml
from kubernetes import client, config, utils, watch
from kubernetes.client.exceptions import ApiException
from kubernetes.dynamic import DynamicClient
from kubernetes.dynamic.exceptions import ConflictError, NotFoundError
from kubernetes.informer import SharedInformer
from kubernetes.leaderelection import electionconfig, leaderelection
from kubernetes.leaderelection.resourcelock.configmaplock import ConfigMapLock
from kubernetes.leaderelection.resourcelock.leaselock import LeaseLock

NAMESPACE = "python"
# Only ends a wait that hangs.
DEADLINE_SECONDS = 180

JsonObject = dict[str, Any]

CUSTOM_RESOURCE_DEFINITION = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: %(plural)s.python.example.com}
spec:
  group: python.example.com
  scope: %(scope)s
  names: {plural: %(plural)s, singular: %(singular)s, kind: %(kind)s, listKind: %(kind)sList}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}, scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {size: {type: string}, replicas: {type: integer}}}
          status: {type: object, properties: {replicas: {type: integer}, phase: {type: string}}}
"""


def new_deployment(name: str, image: str = "nginx") -> Any:
    labels = {"app": name}
    container = client.V1Container(
        name="main",
        image=image,
        ports=[client.V1ContainerPort(container_port=80)],
        resources=client.V1ResourceRequirements(requests={"cpu": "10m", "memory": "20Mi"}, limits={"cpu": "500m"}),
    )
    template = client.V1PodTemplateSpec(
        metadata=client.V1ObjectMeta(labels=labels), spec=client.V1PodSpec(containers=[container])
    )
    spec = client.V1DeploymentSpec(replicas=0, selector={"matchLabels": labels}, template=template)
    return client.V1Deployment(api_version="apps/v1", kind="Deployment", metadata=client.V1ObjectMeta(name=name), spec=spec)


def new_config_map(name: str, **data: str) -> JsonObject:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"set": name}}, "data": data}


def setUpModule() -> None:
    config.load_kube_config()
    client.CoreV1Api().create_namespace({"metadata": {"name": NAMESPACE}})


def tearDownModule() -> None:
    client.CoreV1Api().delete_namespace(NAMESPACE)


class TypedClientTest(unittest.TestCase):
    def setUp(self) -> None:
        self.core = client.CoreV1Api()
        self.apps = client.AppsV1Api()

    def test_every_list_matches_its_model(self) -> None:
        """Calls all list methods that the server supports. The client's models refuse responses that differ from upstream's."""
        successful_lists = 0
        for name in dir(client):
            if not name.endswith("Api") or name == "CustomObjectsApi":
                continue
            api = getattr(client, name)()
            for method in dir(api):
                if not method.startswith("list_") or method.endswith(("_with_http_info", "_without_preload_content")):
                    continue
                if name == "EventsV1Api":
                    # This model requires a time that events of the core API do not have.
                    continue
                args = {"namespace": NAMESPACE} if method.startswith("list_namespaced_") else {}
                with self.subTest(f"{name}.{method}"):
                    try:
                        response = getattr(api, method)(**args)
                        # Component statuses are not stored, so their list has no resource version.
                        self.assertTrue(response.metadata.resource_version or method == "list_component_status")
                        successful_lists += 1
                    except ApiException as error:
                        self.assertEqual(error.status, 404)
        self.assertGreater(successful_lists, 70)

    def test_version_groups_and_authorization(self) -> None:
        self.assertEqual(client.VersionApi().get_code().minor, "36")
        groups = {group.name for group in client.ApisApi().get_api_versions().groups}
        self.assertLessEqual({"apps", "batch", "networking.k8s.io", "rbac.authorization.k8s.io"}, groups)
        contexts, active = config.list_kube_config_contexts()
        self.assertIn(active["name"], [context["name"] for context in contexts])
        other = client.CoreV1Api(api_client=config.new_client_from_config(context=active["name"]))
        self.assertEqual(other.read_namespace(NAMESPACE).status.phase, "Active")
        review = client.AuthorizationV1Api().create_self_subject_access_review(
            {"spec": {"resourceAttributes": {"verb": "create", "resource": "pods", "namespace": NAMESPACE}}}
        )
        self.assertTrue(review.status.allowed)

    def test_deployment_is_created_patched_scaled_and_deleted(self) -> None:
        deployment = self.apps.create_namespaced_deployment(NAMESPACE, new_deployment("web"))
        self.assertEqual(deployment.spec.strategy.rolling_update.max_surge, "25%")
        deployment = self.apps.patch_namespaced_deployment("web", NAMESPACE, new_deployment("web", "nginx:1.29"))
        self.assertEqual(deployment.spec.template.spec.containers[0].image, "nginx:1.29")
        restart = {"kubectl.kubernetes.io/restartedAt": "2026-01-01T00:00:00Z"}
        deployment = self.apps.patch_namespaced_deployment(
            "web", NAMESPACE, {"spec": {"template": {"metadata": {"annotations": restart}}}}
        )
        self.assertEqual(deployment.spec.template.metadata.annotations, restart)
        self.assertEqual(deployment.metadata.generation, 3)
        scale = self.apps.patch_namespaced_deployment_scale("web", NAMESPACE, {"spec": {"replicas": 0}})
        self.assertEqual((scale.kind, scale.spec.replicas), ("Scale", 0))
        self.assertEqual(self.apps.read_namespaced_deployment_status("web", NAMESPACE).metadata.name, "web")
        with self.assertRaises(ApiException) as caught:
            self.apps.create_namespaced_deployment(NAMESPACE, new_deployment("web"))
        self.assertEqual((caught.exception.status, json.loads(caught.exception.body)["reason"]), (409, "AlreadyExists"))
        options = client.V1DeleteOptions(propagation_policy="Foreground", grace_period_seconds=5)
        response = self.apps.delete_namespaced_deployment("web", NAMESPACE, body=options)
        self.assertEqual(response["metadata"]["finalizers"], ["foregroundDeletion"])

    def test_every_patch_type(self) -> None:
        self.core.create_namespaced_config_map(NAMESPACE, new_config_map("patched", a="1", b="2"))
        patch = self.core.patch_namespaced_config_map
        operations = [{"op": "test", "path": "/data/a", "value": "1"}, {"op": "replace", "path": "/data/a", "value": "3"}]
        self.assertEqual(patch("patched", NAMESPACE, operations).data, {"a": "3", "b": "2"})
        for patch_type in ("application/merge-patch+json", "application/strategic-merge-patch+json"):
            config_map = patch("patched", NAMESPACE, {"data": {"b": patch_type}}, _content_type=patch_type)
            self.assertEqual(config_map.data["b"], patch_type)
        config_map = patch(
            "patched",
            NAMESPACE,
            new_config_map("patched", c="4"),
            field_manager="tests",
            _content_type="application/apply-patch+yaml",
        )
        self.assertEqual(config_map.data["c"], "4")
        self.assertIn(("tests", "Apply"), [(m.manager, m.operation) for m in config_map.metadata.managed_fields])
        with self.assertRaises(ApiException) as caught:
            patch("patched", NAMESPACE, operations)
        self.assertEqual(caught.exception.status, 422)

    def test_list_in_pages(self) -> None:
        for number in range(5):
            self.core.create_namespaced_config_map(NAMESPACE, new_config_map(f"page-{number}", number=str(number)))
        names: list[str] = []
        continue_token = None
        while continue_token != "":
            page = self.core.list_namespaced_config_map(
                NAMESPACE, limit=2, _continue=continue_token, label_selector="set in (page-0, page-1, page-2, page-3, page-4)"
            )
            self.assertLessEqual(len(page.items), 2)
            names += [item.metadata.name for item in page.items]
            continue_token = page.metadata._continue or ""
        self.assertEqual(names, [f"page-{number}" for number in range(5)])

    def test_job_and_cron_job(self) -> None:
        batch = client.BatchV1Api()
        pod = {"restartPolicy": "Never", "containers": [{"name": "pi", "image": "perl", "command": ["perl"]}]}
        spec = client.V1JobSpec(template={"spec": pod}, backoff_limit=4, suspend=True)
        batch.create_namespaced_job(NAMESPACE, client.V1Job(metadata={"name": "pi"}, spec=spec))
        self.assertEqual(batch.read_namespaced_job_status("pi", NAMESPACE).spec.completion_mode, "NonIndexed")
        batch.delete_namespaced_job("pi", NAMESPACE, body={"propagationPolicy": "Background"})
        cron = {"metadata": {"name": "often"}, "spec": {"schedule": "*/5 * * * *", "jobTemplate": {"spec": spec}}}
        self.assertFalse(batch.create_namespaced_cron_job(NAMESPACE, cron).spec.suspend)
        self.assertEqual(batch.delete_collection_namespaced_cron_job(NAMESPACE).metadata.resource_version is None, False)

    def test_service_ingress_and_secret(self) -> None:
        service = client.V1Service(
            metadata={"name": "web"}, spec={"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 80}]}
        )
        self.assertTrue(self.core.create_namespaced_service(NAMESPACE, service).spec.cluster_ip)
        path = {"path": "/", "pathType": "Exact", "backend": {"service": {"name": "web", "port": {"number": 80}}}}
        ingress = {"metadata": {"name": "web"}, "spec": {"rules": [{"host": "a.example", "http": {"paths": [path]}}]}}
        created_ingress = client.NetworkingV1Api().create_namespaced_ingress(NAMESPACE, ingress)
        self.assertEqual(created_ingress.spec.rules[0].http.paths[0].path_type, "Exact")
        secret = client.V1Secret(metadata={"name": "key"}, type="Opaque", string_data={"password": "hidden"})
        self.assertEqual(self.core.create_namespaced_secret(NAMESPACE, secret).data, {"password": "aGlkZGVu"})


class WatchTest(unittest.TestCase):
    def setUp(self) -> None:
        self.core = client.CoreV1Api()

    def test_watch_continues_after_list(self) -> None:
        config_maps = self.core.list_namespaced_config_map(NAMESPACE)
        self.core.create_namespaced_config_map(NAMESPACE, new_config_map("watched", a="1"))
        self.core.patch_namespaced_config_map("watched", NAMESPACE, {"data": {"a": "2"}})
        self.core.delete_namespaced_config_map("watched", NAMESPACE)
        received_events: list[tuple[str, str]] = []
        watcher = watch.Watch()
        for event in watcher.stream(
            self.core.list_namespaced_config_map,
            NAMESPACE,
            field_selector="metadata.name=watched",
            resource_version=config_maps.metadata.resource_version,
            timeout_seconds=DEADLINE_SECONDS,
        ):
            received_events.append((event["type"], event["object"].data["a"]))
            if event["type"] == "DELETED":
                watcher.stop()
        self.assertEqual(received_events, [("ADDED", "1"), ("MODIFIED", "2"), ("DELETED", "2")])

    def test_watch_ends_after_timeout(self) -> None:
        events = watch.Watch().stream(self.core.list_namespace, timeout_seconds=1)
        # The list is complete only if the server ends the watch.
        names = [event["object"].metadata.name for event in events]
        self.assertIn(NAMESPACE, names)

    def test_informer_receives_changes(self) -> None:
        self.core.create_namespaced_config_map(NAMESPACE, new_config_map("informed", a="1"))
        informer = SharedInformer(self.core.list_namespaced_config_map, namespace=NAMESPACE, label_selector="set=informed")
        events: list[Any] = []
        condition = threading.Condition()

        def recorder(kind: str) -> Callable[[Any], None]:
            def handler(item: Any) -> None:
                with condition:
                    events.append((kind, item.data["a"]))
                    condition.notify()

            return handler

        def wait_for(event: Any) -> None:
            with condition:
                self.assertTrue(condition.wait_for(lambda: event in events, timeout=DEADLINE_SECONDS), events)

        for kind in ("ADDED", "MODIFIED", "DELETED"):
            informer.add_event_handler(kind, recorder(kind))
        informer.start()
        wait_for(("ADDED", "1"))
        self.core.patch_namespaced_config_map("informed", NAMESPACE, {"data": {"a": "2"}})
        wait_for(("MODIFIED", "2"))
        self.assertEqual([item.data["a"] for item in informer.cache.list()], ["2"])
        self.core.delete_namespaced_config_map("informed", NAMESPACE)
        wait_for(("DELETED", "2"))
        threading.Thread(target=informer.stop, daemon=True).start()

    def test_leader_election_allows_one_leader(self) -> None:
        for lock in (LeaseLock, ConfigMapLock):
            with self.subTest(lock.__name__):
                leading, name = threading.Event(), lock.__name__.lower()

                def run(lock: Any = lock, name: str = name, leading: threading.Event = leading) -> None:
                    settings = electionconfig.Config(lock(name, NAMESPACE, uuid.uuid4()), 600, 500, 5, leading.set, lambda: None)
                    leaderelection.LeaderElection(settings).run()

                threading.Thread(target=run, daemon=True).start()
                self.assertTrue(leading.wait(DEADLINE_SECONDS))
                settings = electionconfig.Config(lock(name, NAMESPACE, "late"), 600, 500, 5, leading.set, lambda: None)
                self.assertFalse(leaderelection.LeaderElection(settings).try_acquire_or_renew())


class CustomResourceTest(unittest.TestCase):
    def define_custom_resource(self, kind: str, scope: str) -> str:
        names = {"kind": kind, "singular": kind.lower(), "plural": kind.lower() + "s", "scope": scope}
        definitions = client.ApiextensionsV1Api()
        definition = definitions.create_custom_resource_definition(yaml.safe_load(CUSTOM_RESOURCE_DEFINITION % names))
        self.addCleanup(definitions.delete_custom_resource_definition, definition.metadata.name)
        watcher = watch.Watch()
        name = f"metadata.name={definition.metadata.name}"
        for event in watcher.stream(
            definitions.list_custom_resource_definition, field_selector=name, timeout_seconds=DEADLINE_SECONDS
        ):
            conditions = event["object"].status.conditions or []
            if any(c.type == "Established" and c.status == "True" for c in conditions):
                watcher.stop()
                return names["plural"]
        self.fail(f"{definition.metadata.name} is not established")

    def test_namespaced_custom_objects(self) -> None:
        api = client.CustomObjectsApi()
        resource = ("python.example.com", "v1", NAMESPACE, self.define_custom_resource("Shirt", "Namespaced"))
        shirt = {"apiVersion": "python.example.com/v1", "kind": "Shirt", "metadata": {"name": "one"}}
        api.create_namespaced_custom_object(*resource, shirt | {"spec": {"size": "M"}})
        changed_shirt = api.patch_namespaced_custom_object(*resource, "one", {"spec": {"size": "L", "replicas": 2}})
        self.assertEqual(changed_shirt["spec"]["size"], "L")
        status = api.patch_namespaced_custom_object_status(*resource, "one", {"status": {"phase": "worn", "replicas": 1}})
        self.assertEqual((status["status"]["phase"], status["spec"]["size"]), ("worn", "L"))
        scale = api.get_namespaced_custom_object_scale(*resource, "one")
        self.assertEqual((scale["spec"]["replicas"], scale["status"]["replicas"]), (2, 1))
        with self.assertRaises(ApiException) as caught:
            api.replace_namespaced_custom_object(*resource, "one", shirt)
        self.assertIn("must be specified for an update", caught.exception.body)
        api.replace_namespaced_custom_object(*resource, "one", api.get_namespaced_custom_object(*resource, "one"))
        self.assertEqual(len(api.list_namespaced_custom_object(*resource)["items"]), 1)
        shirt_list = api.list_custom_object_for_all_namespaces(*resource[:2], resource[3])
        self.assertEqual(shirt_list["kind"], "ShirtList")
        self.assertEqual(api.delete_namespaced_custom_object(*resource, "one")["status"], "Success")

    def test_cluster_scoped_custom_objects(self) -> None:
        resource = ("python.example.com", "v1", self.define_custom_resource("Planet", "Cluster"))
        api = client.CustomObjectsApi()
        planet = {"apiVersion": "python.example.com/v1", "kind": "Planet", "metadata": {"name": "earth"}}
        api.create_cluster_custom_object(*resource, planet)
        self.assertEqual(api.get_cluster_custom_object(*resource, "earth")["metadata"]["name"], "earth")
        api.delete_cluster_custom_object(*resource, "earth")

    def test_dynamic_client_finds_custom_resources(self) -> None:
        self.define_custom_resource("Hat", "Namespaced")
        hats = DynamicClient(client.ApiClient()).resources.get(api_version="python.example.com/v1", kind="Hat")
        hat = {"apiVersion": "python.example.com/v1", "kind": "Hat", "metadata": {"name": "red"}, "spec": {"size": "S"}}
        hats.create(body=hat, namespace=NAMESPACE)
        merge = "application/merge-patch+json"
        hats.patch(body=hat | {"spec": {"size": "XL"}}, namespace=NAMESPACE, content_type=merge)
        self.assertEqual(hats.get(name="red", namespace=NAMESPACE).spec.size, "XL")
        hats.status.patch(name="red", namespace=NAMESPACE, body={"status": {"phase": "new"}}, content_type=merge)
        self.assertEqual(hats.get(namespace=NAMESPACE).items[0].status.phase, "new")
        hats.delete(name="red", namespace=NAMESPACE)


class DynamicClientTest(unittest.TestCase):
    def setUp(self) -> None:
        self.client = DynamicClient(client.ApiClient())
        self.maps = self.client.resources.get(api_version="v1", kind="ConfigMap")

    def test_server_side_apply(self) -> None:
        apply = self.maps.server_side_apply
        apply(body=new_config_map("applied", a="1", b="2"), namespace=NAMESPACE, field_manager="one")
        self.assertEqual(apply(body=new_config_map("applied", a="1"), namespace=NAMESPACE, field_manager="one").data.b, None)
        with self.assertRaises(ConflictError) as caught:
            apply(body=new_config_map("applied", a="9"), namespace=NAMESPACE, field_manager="two")
        self.assertIn('conflict with "one"', caught.exception.summary())
        config_map = apply(body=new_config_map("applied", a="9"), namespace=NAMESPACE, field_manager="two", force_conflicts=True)
        self.assertEqual(config_map.data.a, "9")

    def test_create_watch_replace_and_delete(self) -> None:
        config_map = self.maps.create(body=new_config_map("dynamic", a="1"), namespace=NAMESPACE)
        received_events = self.maps.watch(namespace=NAMESPACE, name="dynamic", timeout=DEADLINE_SECONDS, resource_version=0)
        self.assertEqual(next(received_events)["object"].data.a, "1")
        self.maps.replace(body=config_map.to_dict() | {"data": {"a": "2"}}, namespace=NAMESPACE)
        with self.assertRaises(ConflictError):
            self.maps.replace(body=config_map.to_dict() | {"data": {"a": "3"}}, namespace=NAMESPACE)
        self.maps.delete(name="dynamic", namespace=NAMESPACE, body={})
        with self.assertRaises(NotFoundError):
            self.maps.get(name="dynamic", namespace=NAMESPACE)

    def test_list_with_metadata_only(self) -> None:
        partial = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io"
        names = self.client.resources.get(api_version="v1", kind="Namespace").get(header_params={"Accept": partial})
        self.assertEqual(names.kind, "PartialObjectMetadataList")
        self.assertIn(NAMESPACE, [item.metadata.name for item in names.items])

    def test_dynamic_client_discovers_kinds(self) -> None:
        resources = self.client.resources
        self.assertEqual(resources.get(kind="Deployment").group_version, "apps/v1")
        self.assertEqual({kind.name for kind in resources.search(short_names=["ds"])}, {"daemonsets"})
        self.assertIn("kubernetes", self.client.version)


class ManifestFileTest(unittest.TestCase):
    def test_objects_are_created_from_files(self) -> None:
        api = client.ApiClient()
        object_list = {"apiVersion": "v1", "kind": "List", "items": [new_config_map("file-two")]}
        manifests = [new_config_map("file-one", a="1"), object_list]
        with tempfile.TemporaryDirectory() as directory:
            path = os.path.join(directory, "all.yaml")
            with open(path, "w") as file:
                yaml.safe_dump_all(manifests, file)
            utils.create_from_yaml(api, path, namespace=NAMESPACE)
            with self.assertRaises(utils.FailToCreateError) as caught:
                utils.create_from_directory(api, directory, namespace=NAMESPACE)
            self.assertEqual([error.status for error in caught.exception.api_exceptions], [409, 409])
            utils.create_from_yaml(api, path, namespace=NAMESPACE, apply=True)


if __name__ == "__main__":
    unittest.main()
