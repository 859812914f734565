//! The programs: how each is started, what it answers, and what it has to keep.

/// A program and its service.
pub struct Program {
    /// Name of the service, of the image and of its directory in `tests/images`.
    pub name: &'static str,
    /// Further flags of `service create`.
    pub flags: &'static [&'static str],
    /// Arguments of the container.
    pub arguments: &'static [&'static str],
    /// The port that it listens on.
    pub port: u16,
    /// What a client sends first. Empty if the server speaks first.
    pub question: &'static [u8],
    /// A part of the answer.
    pub answer: &'static [u8],
    /// What it keeps, if it keeps anything.
    pub data: Option<Data>,
}

/// What a program keeps on a volume.
pub struct Data {
    /// The volume's place in the container.
    pub directory: &'static str,
    /// Shell command that makes the program store something.
    pub write: &'static str,
    /// Shell command that prints what is stored. It prints the same ever after.
    pub read: &'static str,
}

const GET: &[u8] = b"GET / HTTP/1.1\r\nHost: program\r\nConnection: close\r\n\r\n";

/// A program that answers HTTP requests and keeps nothing.
const fn web(name: &'static str, port: u16, answer: &'static [u8]) -> Program {
    Program {
        name,
        flags: &[],
        arguments: &[],
        port,
        question: GET,
        answer,
        data: None,
    }
}

pub const PROGRAMS: &[Program] = &[
    Program {
        flags: &[
            "--env",
            "MARIADB_ROOT_PASSWORD=root",
            "--env",
            "MARIADB_DATABASE=app",
            "--env",
            "MARIADB_USER=app",
            "--env",
            "MARIADB_PASSWORD=app",
        ],
        question: b"",
        data: Some(Data {
            directory: "/var/lib/mysql",
            write: "mariadb -h 127.0.0.1 -u app -papp app -e \"CREATE TABLE kept (word text); INSERT INTO kept VALUES ('kept')\"",
            read: "mariadb -h 127.0.0.1 -u app -papp app -Ne 'SELECT word FROM kept'",
        }),
        ..web("mariadb", 3306, b"MariaDB")
    },
    Program {
        flags: &["--env", "POSTGRES_PASSWORD=secret"],
        // A start message of protocol 3.0 for the user `postgres`.
        question: b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0",
        data: Some(Data {
            directory: "/var/lib/postgresql/data",
            write: "psql -U postgres app -c \"CREATE TABLE kept AS SELECT 'kept'\"",
            read: "psql -U postgres app -Atc 'SELECT * FROM kept'",
        }),
        ..web("postgres", 5432, b"SCRAM-SHA-256")
    },
    Program {
        arguments: &["--appendonly", "yes"],
        question: b"PING\r\n",
        data: Some(Data {
            directory: "/data",
            write: "redis-cli set word kept",
            read: "redis-cli get word",
        }),
        ..web("redis", 6379, b"+PONG")
    },
    Program {
        // Its data belong to a node with this name.
        question: b"AMQP\0\0\x09\x01",
        data: Some(Data {
            directory: "/var/lib/rabbitmq",
            write: "rabbitmqadmin declare queue name=kept durable=true \
                    && rabbitmqadmin publish routing_key=kept payload=word properties='{\"delivery_mode\": 2}'",
            read: "rabbitmqctl -q list_queues name messages_persistent | grep kept.1",
        }),
        ..web("rabbitmq", 5672, b"RabbitMQ")
    },
    Program {
        // CONNECT of protocol 3.1.1 with a clean session of the client `x`; the answer is a CONNACK that accepts it.
        question: b"\x10\x0d\0\x04MQTT\x04\x02\0\x3c\0\x01x",
        data: Some(Data {
            directory: "/mosquitto/data",
            write: "mosquitto_pub -q 1 -r -t word -m kept",
            read: "mosquitto_sub -t word -C 1 -W 5",
        }),
        ..web("mosquitto", 1883, b"\x20\x02\0\0")
    },
    web("nginx", 8080, b"nginx answers"),
    web("haproxy", 80, b"haproxy answers"),
    Program {
        question: b"GET /-/ready HTTP/1.1\r\nHost: program\r\nConnection: close\r\n\r\n",
        data: Some(Data {
            directory: "/prometheus",
            write: "true", // it measures itself
            read: "promtool query instant http://localhost:9090 'min_over_time(process_start_time_seconds[1h])' | cut -d ' ' -f 4",
        }),
        ..web("prometheus", 9090, b"200 OK")
    },
    Program {
        question: b"GET /api/v1/info HTTP/1.1\r\nHost: program\r\nConnection: close\r\n\r\n",
        data: Some(Data {
            directory: "/var/lib/netdata",
            write: "true", // it gives itself an identifier
            read: "cat /var/lib/netdata/registry/netdata.public.unique.id",
        }),
        ..web("netdata", 19999, b"\"version\"")
    },
    web("gunicorn", 8000, b"flask answers"),
    web("node", 3000, b"express answers"),
    web("tomcat", 8080, b"tomcat answers"),
];
