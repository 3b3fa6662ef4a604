"""Checks what `helm template` makes of values. `cases.py` has the checks that need a cluster."""

import re
import subprocess
import unittest

# kubernetes-validate depends on it.
import yaml  # type: ignore[import-untyped, unused-ignore]
from plane import Json
from render import DEPLOY

AGENT = "agent: {image: agent}"
REFERENCE = {"secretKeyRef": {"name": "own", "key": "password"}}


class Refused(Exception):
    pass


def render(values: str = "", name: str = "kv") -> dict[str, Json]:
    """Returns the first object of each kind."""
    command = ["helm", "template", name, str(DEPLOY / "chart"), "-nshop", "--set=image=app", "-f-"]
    done = subprocess.run(command, input=values, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Refused(done.stderr)
    objects = list(yaml.safe_load_all(done.stdout))
    return {found["kind"]: found for found in reversed(objects) if found}


def pod(found: Json) -> Json:
    """Returns the specification of the pods of a workload, a Job or a CronJob."""
    return dict(found["spec"].get("jobTemplate", found)["spec"]["template"]["spec"])


def all_pods(values: str = "") -> list[Json]:
    """Returns the pods of both workloads, the backup and the restore."""
    found = render(f"{values}\nbackup: {{enabled: true}}\nrestore: {{backup: last}}")
    found |= render(f"{values}\nkind: Deployment\n{AGENT}")
    return [pod(found[kind]) for kind in ("StatefulSet", "Deployment", "CronJob", "Job")]


def variables(container: Json) -> Json:
    """Returns the value or the reference for each name, in the container's order."""
    env = {entry["name"]: entry.get("valueFrom", entry.get("value")) for entry in container["env"]}
    assert len(env) == len(container["env"]), f"duplicate entries: {container['env']}"
    return env


def variables_everywhere(env: str, more: str = "") -> list[Json]:
    """Returns the variables of an embedding application, of one behind the agent, and of the agent."""
    places = (
        (f"env: {env}", "containers"),
        (f"env: {env}\n{AGENT}", "initContainers"),
        (f"agent: {{image: agent, env: {env}}}", "containers"),
    )
    return [
        variables(pod(render(f"{values}\n{more}")["StatefulSet"])[key][0]) for values, key in places
    ]


class Values(unittest.TestCase):
    def test_a_malformed_value_is_refused_by_name(self) -> None:
        for values, name in (
            ("terminationGracePeriodSeconds: 30m", "terminationGracePeriodSeconds"),
            ("backup: {enable: true}", "backup"),
            ("rbac: 'no'", "rbac"),
            ("kind: Job", "kind"),
            ("env: {CLUSTERKIT_NODE_ID: a}", "CLUSTERKIT_NODE_ID"),
            ("replicas: 12\nautoscaling: {enabled: true}", "maxReplicas"),
            ("env: {BAD: 9007199254740993}", "BAD"),
            ("env: {BAD: {secretKeyRef: {name: own, key: password}}}", "BAD"),
            ("env: {BAD: {valuefrom: {}}}", "BAD"),
            ("env: {BAD: {valueFrom: own}}", "BAD"),
            (f"env: {{BAD: {{value: text, valueFrom: {REFERENCE}}}}}", "BAD"),
            (f"env: {{BAD: [{{valueFrom: {REFERENCE}}}]}}", "BAD"),
            (f"env: {{PORT: {{valueFrom: {REFERENCE}}}}}", "env.PORT"),
            (f"env: {{PORT: 7300}}\n{AGENT}", "env.PORT"),
        ):
            with self.subTest(values), self.assertRaisesRegex(Refused, name):
                render(values)

    def test_each_form_of_a_variable_has_its_usual_meaning(self) -> None:
        forms = {
            '"a: \\"b\\" <&>\\n\\n"': 'a: "b" <&>\n\n',
            "''": "",
            "0": "0",
            "1.5": "1.5",
            "10737418240": "10737418240",
            "false": "false",
            "null": None,
            "[east, west]": "east,west",
            "[10737418240, true]": "10737418240,true",
            "[]": "",
            "{value: 0}": "0",
            "{value: [east, west]}": "east,west",
            "{value: null}": None,
            f"{{valueFrom: {REFERENCE}}}": REFERENCE,
            f"{{value: null, valueFrom: {REFERENCE}}}": REFERENCE,
            "{level: debug}": '{"level":"debug"}',
            "[{level: debug}]": '[{"level":"debug"}]',
        }
        env = ", ".join(f"V{number}: {form}" for number, form in enumerate(forms))
        for found in variables_everywhere(f"{{{env}}}"):
            self.assertEqual({form: found.get(f"V{n}") for n, form in enumerate(forms)}, forms)

    def test_a_variable_comes_after_those_that_it_expands(self) -> None:
        for found in variables_everywhere(f"{{A: $(B), B: {{valueFrom: {REFERENCE}}}}}"):
            self.assertEqual(list(found)[-2:], ["B", "A"])

    def test_a_value_replaces_any_variable_of_the_chart(self) -> None:
        monitoring = "monitoring: {enabled: true}"
        names = {name for found in variables_everywhere("{}", monitoring) for name in found}
        env = dict.fromkeys(names - {"NODE_ID"}, "8080")
        for found in variables_everywhere(str(env), monitoring):
            self.assertEqual({name: found[name] for name in env}, env)

    def test_the_address_does_not_depend_on_a_replaced_namespace(self) -> None:
        found = variables_everywhere("{NAMESPACE: tenants}")[0]
        self.assertEqual(found["ADVERTISE_ADDR"], "$(NODE_ID).kv-nodes.shop.svc:7300")

    def test_requests_follow_a_replaced_port(self) -> None:
        values = "env: {PORT: 8080}\nnetworkPolicy: {enabled: true}"
        for more, port in ("", 8080), (AGENT, 7301):
            found = render(f"{values}\n{more}")
            container = pod(found["StatefulSet"])["containers"][0]
            self.assertEqual(container["ports"][1]["containerPort"], port)
            self.assertEqual(found["NetworkPolicy"]["spec"]["ingress"][0]["ports"][0]["port"], port)
        self.assertIn("--upstream=8080", container["args"])

    def test_the_service_can_lead_to_the_port_of_the_cluster(self) -> None:
        found = render("env: {PORT: 7300}\nnetworkPolicy: {enabled: true}")
        ports = pod(found["StatefulSet"])["containers"][0]["ports"]
        self.assertEqual(ports, [{"name": "cluster", "containerPort": 7300}])
        self.assertEqual(found["Service"]["spec"]["ports"][0]["targetPort"], "cluster")
        self.assertTrue(all("from" in rule for rule in found["NetworkPolicy"]["spec"]["ingress"]))

    def test_the_application_and_the_agent_agree_on_the_local_api(self) -> None:
        values = "env: {CLUSTERKIT_AGENT_TOKEN: own}\n"
        values += "agent: {image: agent, env: {CLUSTERKIT_AGENT_API: '127.0.0.1:9'}}"
        spec = pod(render(values)["StatefulSet"])
        for found in map(variables, spec["initContainers"] + spec["containers"]):
            self.assertEqual(found["CLUSTERKIT_AGENT_TOKEN"], "own")
            self.assertEqual(found["CLUSTERKIT_AGENT_API"], "127.0.0.1:9")

    def test_a_name_that_would_get_no_pods_is_refused(self) -> None:
        for name in "n" * 53, "my.service", "on", "123":
            with self.subTest(name), self.assertRaisesRegex(Refused, "name of the release"):
                render(name=name)

    def test_derived_names_are_distinct_and_within_their_limits(self) -> None:
        values = "kind: Deployment\nbackup: {enabled: true}\nrestore: {backup: last}"
        releases = [render(values, "n" * length) for length in (45, 46, 52, 53)]
        for kind, limit in ("CronJob", 52), ("Job", 63):
            names = {found[kind]["metadata"]["name"] for found in releases}
            self.assertEqual(len(names), len(releases))
            self.assertLessEqual(max(map(len, names)), limit)
        self.assertEqual(releases[0]["CronJob"]["metadata"]["name"], "n" * 45 + "-backup")

    def test_alerts_have_the_namespace_and_select_only_their_release(self) -> None:
        found = render("monitoring: {enabled: true}")
        relabelings = found["PodMonitor"]["spec"]["podMetricsEndpoints"][0]["relabelings"]
        cluster = {rule["targetLabel"]: rule["replacement"] for rule in relabelings}["cluster"]
        self.assertEqual(cluster, "shop/kv")
        plain = yaml.safe_load((DEPLOY / "prometheus/clusterkit.rules.yml").read_text())
        rules = found["PrometheusRule"]["spec"]["groups"][0]["rules"]
        for rule, original in zip(rules, plain["groups"][0]["rules"], strict=True):
            self.assertEqual(rule["labels"], {**original["labels"], "namespace": "shop"})
            # Without selectors, labels and functions, only the operators of PromQL may remain.
            rest = re.sub(rf'\w+{{cluster="{cluster}".*?}}|(by|on) \(.*?\)', "(", rule["expr"])
            words = set(re.findall(r"\b[a-z]\w*\b(?! *\()", rest))
            self.assertLessEqual(words, {"and", "or", "unless", "offset"}, rule["expr"])
            unscoped = re.sub(f'{{cluster="{cluster}"}}|cluster="{cluster}",', "", rule["expr"])
            self.assertEqual(unscoped, original["expr"])

    def test_openshift_assigns_the_ids_of_all_pods(self) -> None:
        for values, count in ("", 3), ("openshift: true", 0):
            for spec in all_pods(values):
                self.assertEqual(len(re.findall("runAsUser|runAsGroup|fsGroup", str(spec))), count)
                self.assertTrue(spec["securityContext"]["runAsNonRoot"])

    def test_a_container_with_a_read_only_root_has_a_temporary_directory(self) -> None:
        for spec in all_pods():
            mounts = spec["containers"][0]["volumeMounts"]
            name = {mount["mountPath"]: mount["name"] for mount in mounts}["/tmp"]
            self.assertIn({"name": name, "emptyDir": {}}, spec["volumes"])

    def test_a_rendering_never_replaces_the_token(self) -> None:
        self.assertIs(render()["Secret"].get("immutable"), True)
        values = "existingSecret: own\nbackup: {enabled: true}\nrestore: {backup: last}"
        self.assertEqual(render(values), render(values))

    def test_the_autoscaler_removes_the_replicas_only_on_request(self) -> None:
        for autoscaling, replicas in (
            ("{enabled: true}", 5),
            ("{enabled: true, omitReplicas: true}", None),
            ("{omitReplicas: true}", 5),
        ):
            found = render(f"replicas: 5\nautoscaling: {autoscaling}")["StatefulSet"]
            self.assertEqual(found["spec"].get("replicas"), replicas)

    def test_the_jobs_have_annotations_of_their_own(self) -> None:
        values = "podAnnotations: {mesh: inside}\nrestore: {backup: last}\n"
        found = render(values + "backup: {enabled: true, podAnnotations: {mesh: outside}}")
        for job in found["Job"], found["CronJob"]["spec"]["jobTemplate"]:
            self.assertEqual(
                job["spec"]["template"]["metadata"]["annotations"], {"mesh": "outside"}
            )
        metadata = found["StatefulSet"]["spec"]["template"]["metadata"]
        self.assertEqual(metadata["annotations"]["mesh"], "inside")


if __name__ == "__main__":
    unittest.main()
