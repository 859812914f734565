"""Generates Compose projects from a seed: random keys in random notations, spread over files that refer to each other."""

import json
import random

# The values of each key, as YAML. A line feed continues at the depth of the key, which only lenient parsers accept.
KEYS = {
    "build": [".", "./app", "{dockerfile: other, args: [A, UNSET, X=1]}", "{context: .., target: t, no_cache: true}"],
    "cap_add": ["[NET_ADMIN]", "[CHOWN, NET_ADMIN]", "[]"],
    "command": ["a b", "''", "[]", "null", '[\n  "a",\n  "$A",\n]', "[a, -]", '"a\nb"# note', ">\n  a '[b\n  c'"],
    "configs": ["[text]", "[{source: text, target: /t, mode: 0440}]", "[{source: text, mode: '640', uid: '1'}]"],
    "depends_on": ["[db]", "{db: {condition: service_healthy}}", "{db: {condition: service_started, required: false}}"],
    "deploy": [
        "{replicas: 0}",
        "{replicas: '${UNSET:-2}', labels: [a=b]}",
        "{labels: {a: }, update_config: {delay: 90s}}",
    ],
    "devices": ["[/dev/a]", "['/dev/b:/dev/a:r']", "[{source: /dev/c, target: /dev/d, permissions: rw}]"],
    "dns": ["10.0.0.1", "[10.0.0.2, 10.0.0.1]", "$UNSET", "['${UNSET:-}']"],
    "entrypoint": ["x", "''", "[]", "[x, 'y z']", "null"],
    "env_file": ["one.env", "[two.env, .env]", "[{path: no.env, required: 'false'}]", "[{path: raw.env, format: raw}]"],
    "environment": ["[A, B=, C=c]", "{OWN: '', UNSET: , D: 1.50}", "{A: true, B: 010, C: 1e3, D: no}", "[OWN, E=a=b]"],
    "expose": ["[80]", "['80', 81-82]"],
    "extra_hosts": ["['a:10.0.0.1']", "{a: [10.0.0.2, '::1']}", "['b=[::2]', 'c=10.0.0.3,10.0.0.4']"],
    "healthcheck": ["{test: a b, retries: 3}", "{test: [CMD, c], interval: 1m}", "{disable: true}", "{disable: false}"],
    "init": ["true", "false", "${UNSET:-yes}"],
    "label_file": ["one.env", "[two.env]"],
    "labels": ["[a, b=1]", "{a: 2, b: ''}", '{\n"c": "it\\\'s"\n}'],
    "logging": ["{driver: local}", "{driver: json-file, options: {max-size: 1m}}", "{options: {max-file: '3'}}"],
    "mem_limit": ["64m", "1.5GB", "0", "-1"],
    "networks": ["[back]", "[default, back]", "{back: {aliases: [a]}}", "{back: {aliases: [b, a]}, default: }"],
    "ports": ["[80, 81]", "['443:443', '443:443/udp']", "['127.0.0.1:8-9:10-11']", "[{target: 5, published: '6'}]"],
    "read_only": ["true", "false"],
    "restart": ["no", "always", "on-failure:3"],
    "secrets": ["[key]", "[{source: key, target: other}]", "[{source: own, target: other}]"],
    "shm_size": ["1gb", "1048576"],
    "stop_grace_period": ["0s", "1m30s", "1d"],
    "sysctls": ["[net.a=1]", "{net.a: 0, net.b: x}"],
    "tmpfs": ["/run", "[/run, '/tmp:size=1m']"],
    "ulimits": ["{nofile: 5}", "{nofile: {soft: 1, hard: 2}, memlock: -1}"],
    "user": ["me", "''", "'0'"],
    "volumes": [
        "['./a:/a:ro', /b]",
        "['data:/a', '~/c:/c/']",
        "['../d:/d', '/e:/d:rslave']",
        "[{type: tmpfs, target: /b}]",
    ],
}
OBJECTS = [
    "networks: {back: {driver: bridge, labels: [a=b]}}\nvolumes: {data: {labels: {a: b}}}\n",
    "networks: {back: {internal: true, ipam: {config: [{subnet: 10.1.0.0/24}]}}}\nvolumes: {data: }\n",
    "networks: {back: {internal: false, ipam: {config: [{subnet: 10.2.0.0/24}]}}}\nvolumes: {data: {name: own}}\n",
]
FILES = "secrets: {key: {file: one.env}, own: {environment: OWN}}\nconfigs: {text: {content: 'a $A'}}\n"
# How the main file gets at the others: its first lines, and the first key of its service.
REFERENCES = [
    ("", ""),
    ("name: My.$OWN\n", "extends: {file: sub/a.yml, service: app}"),
    ("include: [sub/a.yml]\n", ""),
    ("include: [sub/a.yml, sub/b.yml]\n", ""),
    ("include: [{path: [sub/a.yml, sub/b.yml], env_file: two.env, project_directory: .}]\n", ""),
]
NAMES = ["A", "B", "C", "OWN", "EMPTY"]
LITERALS = ["a", "é", " ", "-", "$$", "$ ", "#", " #", "=", ":", "\\n", "\\\\", "\\x", "1"]
WORDS = ["a", "#b", "'c d'", '"e \\" f"', "''", "g\\ h", "i\\n", "`j k`", "$$(l m)", "'n\\t;'", "--o=$OWN"]


class Generator(random.Random):
    def project(self) -> dict[str, str]:
        """Returns the files of a project by their paths."""
        files = {
            "compose.yaml": self.file(*self.choice(REFERENCES)),
            "sub/a.yml": self.file(),
            "sub/b.yml": self.file(),
        }
        match self.randrange(3):
            case 0:
                files["compose.override.yml"] = self.file()
            case 1:
                files["compose.yaml"] += "---\n" + self.file()
        for directory in ["", "sub/"]:
            files |= {directory + name: self.dotenv() for name in [".env", "one.env", "two.env"]}
            files[directory + "raw.env"] = f'A="{self.template()}" \n'
        files[".env"] += self.choice(["", "COMPOSE_PROFILES=dev,x\n", "COMPOSE_FILE=compose.yaml:sub/b.yml\n"])
        return files

    def file(self, head: str = "", first_key: str = "") -> str:
        keys = {key: self.choice(KEYS[key]) for key in self.sample(sorted(KEYS), 16)}
        keys["working_dir"] = json.dumps(self.template() + "${COMPOSE_PROJECT_NAME}")
        keys.setdefault("command", json.dumps(" ".join(self.choices(WORDS, k=4))))
        lines = [first_key, "image: app"]
        for key, value in keys.items():
            tag = self.choices(["", "!reset ", "!override " if value[0] in "[{" else ""], [10, 1, 1])[0]
            lines += f"{key}: {tag}{value}".split("\n")
        others = "  db: {image: db}\n  tool: {image: tool, profiles: [dev]}\n"
        app = "".join(f"    {line}\n" for line in lines)
        return f"{head}services:\n{others}  app:\n{app}{self.choice(OBJECTS)}{FILES}"

    def dotenv(self) -> str:
        lines = []
        for name in self.choices(NAMES, k=5):
            quote = self.choice(["", "'", '"'])
            value = (
                self.choice(["=", " = ", ": "]) + quote + self.template() + quote + self.choice(["", "  ", " # note"])
            )
            lines.append(self.choice(["", "export ", "  ", "# "]) + name + self.choice([value, value, value, ""]))
        return self.choice(["\n", "\r\n"]).join([*lines, ""])

    def template(self, depth: int = 0) -> str:
        parts = []
        for name in self.choices([*NAMES, "UNSET"], k=self.randrange(4)):
            operator = self.choice([":-", "-", ":+", "+"])
            nested = f"${{{name}{operator}{self.template(depth + 1)}}}" if depth < 2 else ""
            # Compose refuses a comment or a line feed within braces.
            literal = self.choice([text for text in LITERALS if depth == 0 or text not in {"#", " #", "\\n"}])
            parts.append(self.choice([literal, literal, f"${name}", f"${{{name}}}", nested]))
        return "".join(parts)
