//! Stand-ins for public images, built from this machine's Debian packages and imported on every node.
//!
//! ```text
//! images::import(cluster, &[images::nginx("nginx:1.27"), Builder::new("postgres:15").tree("/usr/lib/postgresql")]);
//! ```

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use trellis_lab_core::cluster::workload::{
    image::{self, Entry, Image},
    web,
};

use crate::cluster::{Cluster, LIMIT, run};

pub const NGINX: &str = "/usr/sbin/nginx";
pub const REDIS: [&str; 2] = ["/usr/bin/redis-server", "/usr/bin/redis-cli"];
pub const ETCD: [&str; 2] = ["/usr/bin/etcd", "/usr/bin/etcdctl"];
const PYTHON: &str = "/usr/bin/python3";
const PYTHON_PACKAGES: &str = "/usr/lib/python3/dist-packages";
/// Where `scripts/need test` installs kopf and its dependencies, below the home directory.
const KOPF: &str = ".cache/trellis/kopf-1";
/// Patroni, and the client library for etcd that it only recommends.
pub const PATRONI: [&str; 2] = ["/usr/lib/python3/dist-packages/patroni", "/usr/lib/python3/dist-packages/etcd"];
/// What Patroni imports, if it is installed.
const PATRONI_MODULES: [&str; 9] =
    ["patroni", "etcd", "dateutil", "dns", "psutil", "psycopg2", "six.py", "urllib3", "yaml"];

const NGINX_CONF: &str = "user nobody nogroup;
pid /tmp/nginx.pid;
error_log stderr;
events {}
http {
    types { text/html html; }
    access_log /dev/stdout;
    include /etc/nginx/conf.d/*.conf;
}
";
const NGINX_SITE: &str = "server { listen 80; location / { root /usr/share/nginx/html; } }\n";

/// Does what the public image does: initializes an empty data directory, then serves as the user postgres.
const START_POSTGRES: &str = r#"set -e
mkdir -p "$PGDATA" /var/run/postgresql
chown postgres "$PGDATA" /var/run/postgresql
chmod 700 "$PGDATA"
run="start-stop-daemon -S -c postgres:postgres -p /nonexistent -x"
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    echo "$POSTGRES_PASSWORD" > /tmp/password
    $run "$(readlink /usr/bin/initdb)" -- --pwfile=/tmp/password --no-locale --no-sync
    echo 'host all all all scram-sha-256' >> "$PGDATA/pg_hba.conf"
fi
exec $run "$(readlink /usr/bin/postgres)" -- -c 'listen_addresses=*'
"#;

/// An image with busybox and all its applets, to which programs and files are added.
pub struct Builder {
    name: String,
    /// By path, so that a folder precedes its contents.
    entries: BTreeMap<String, Entry>,
}

impl Builder {
    /// `name` is written as in a manifest, such as `busybox:1.37`. Without arguments, the image runs `sh`.
    pub fn new(name: &str) -> Self {
        let busybox = web::busybox().unwrap();
        let mut this = Self::scratch(name).entry(Entry::program("bin/busybox", &busybox));
        for applet in run(Command::new(&busybox).arg("--list"), LIMIT).ok().lines().filter(|name| *name != "busybox") {
            this = this.entry(Entry::link(&format!("bin/{applet}"), "busybox"));
        }
        for folder in ["proc", "sys", "dev", "run", "root"] {
            this = this.entry(Entry::folder(folder, 0));
        }
        this.entry(Entry { mode: 0o1777, ..Entry::folder("tmp", 0) })
            .file("/etc/passwd", "root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n")
            .file("/etc/group", "root:x:0:\nnogroup:x:65534:\n")
            .command("sh")
    }

    /// An image without any file. A Pod must give it a command.
    pub fn scratch(name: &str) -> Self {
        let name = if name.contains('/') { name.to_owned() } else { format!("docker.io/library/{name}") };
        Self { name, entries: BTreeMap::new() }
    }

    /// Adds or replaces an entry, and adds the folders above it.
    pub fn entry(mut self, entry: Entry) -> Self {
        for parent in Path::new(&entry.path).ancestors().skip(1).filter_map(Path::to_str).filter(|p| !p.is_empty()) {
            self.entries.entry(parent.to_owned()).or_insert_with(|| Entry::folder(parent, 0));
        }
        self.entries.insert(entry.path.clone(), entry);
        self
    }

    /// Adds a text file.
    pub fn file(self, path: &str, text: &str) -> Self {
        self.entry(Entry::text(path.trim_start_matches('/'), 0o644, text))
    }

    /// Copies a program of this machine to the same path, with its shared libraries.
    pub fn program(self, path: &str) -> Self {
        self.program_at(Path::new(path), path)
    }

    /// Copies a program of this machine to `path`, with its shared libraries.
    pub fn program_at(mut self, source: &Path, path: &str) -> Self {
        // ldd fails for a static program, which needs nothing.
        let linked = run(Command::new("ldd").arg(source), LIMIT).stdout;
        for library in linked.split_whitespace().filter_map(|word| word.strip_prefix('/')) {
            self = self.entry(Entry::program(library, &Path::new("/").join(library)));
        }
        self.entry(Entry::program(path.trim_start_matches('/'), source))
    }

    /// Copies a folder of this machine to the same path. Libraries of programs in it are not added.
    pub fn tree(mut self, path: &str) -> Self {
        for child in fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()) {
            let name = child.to_str().unwrap();
            if child.is_dir() {
                self = self.tree(name);
            } else if child.is_file() {
                self = self.entry(Entry::program(name.trim_start_matches('/'), &child));
            }
        }
        self
    }

    /// Copies a Python module or package of this machine, with the libraries of its extensions. A missing one is skipped.
    fn python(self, path: &Path) -> Self {
        let (name, whole) = (path.file_name().unwrap().to_str().unwrap(), path.to_str().unwrap());
        if ["__pycache__", "test", "tests"].contains(&name) || name.starts_with("config-") {
            return self;
        }
        if path.is_dir() {
            return fs::read_dir(path).unwrap().fold(self, |image, child| image.python(&child.unwrap().path()));
        }
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("so") => self.program(whole),
            _ if path.is_file() => self.entry(Entry::program(whole.trim_start_matches('/'), path)),
            _ => self,
        }
    }

    /// Sets the shell words that run without arguments. As in the public images, a Pod's `args` replace them, or are
    /// appended if they begin with an option.
    pub fn command(self, words: &str) -> Self {
        let script = format!("#!/bin/sh\ncase ${{1:--}} in -*) exec {words} \"$@\" ;; esac\nexec \"$@\"\n");
        self.entry(Entry::text("entrypoint", 0o755, &script))
    }

    /// Writes an OCI archive into `folder` and returns its path.
    pub fn write(&self, folder: &Path) -> PathBuf {
        let image = Image {
            name: self.name.clone(),
            layers: vec![self.entries.values().cloned().collect()],
            entrypoint: vec!["/entrypoint".to_owned()],
            user: String::new(),
            env: vec!["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin".to_owned()],
        };
        let path = folder.join(format!("{}.tar", self.name.replace(['/', ':'], "-")));
        image::write(&image, &path).unwrap();
        path
    }
}

/// Serves /usr/share/nginx/html on port 80, as configured in /etc/nginx/conf.d/default.conf.
pub fn nginx(name: &str) -> Builder {
    Builder::new(name)
        .program(NGINX)
        .file("/etc/nginx/nginx.conf", NGINX_CONF)
        .file("/etc/nginx/conf.d/default.conf", NGINX_SITE)
        .file("/usr/share/nginx/html/index.html", "<h1>Welcome to nginx!</h1>\n")
        .entry(Entry::folder("var/lib/nginx", 0))
        .entry(Entry::folder("var/log/nginx", 0))
        .command("nginx -g 'daemon off;'")
}

/// Accepts clients from anywhere on port 6379.
pub fn redis(name: &str) -> Builder {
    let image = REDIS.into_iter().fold(Builder::new(name), Builder::program);
    let image = image.entry(Entry::link("usr/bin/redis-check-aof", "redis-server"));
    image.entry(Entry::folder("data", 0)).command("redis-server --protected-mode no --dir /data")
}

/// Like the public image, it has no shell.
pub fn etcd(name: &str) -> Builder {
    ETCD.into_iter().fold(Builder::scratch(name), Builder::program)
}

/// The newest installed server, such as /usr/lib/postgresql/15.
pub fn installed_postgres() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").ok()?.flatten().map(|entry| entry.path());
    versions.filter(|version| version.join("bin/postgres").exists()).max()
}

pub fn postgres(name: &str, installed: &Path) -> Builder {
    let (lib, version) = (installed.to_str().unwrap(), installed.file_name().unwrap().to_str().unwrap());
    let mut image = Builder::new(name);
    for program in ["postgres", "initdb", "psql", "pg_dump", "pg_isready"] {
        let path = format!("{lib}/bin/{program}");
        image = image.program(&path).entry(Entry::link(&format!("usr/bin/{program}"), &path));
    }
    for module in ["plpgsql", "dict_snowball"] {
        image = image.program(&format!("{lib}/lib/{module}.so"));
    }
    image
        .tree(&format!("/usr/share/postgresql/{version}"))
        .entry(Entry::program("usr/share/zoneinfo/UTC", Path::new("/usr/share/zoneinfo/UTC")))
        .file("/etc/passwd", "root:x:0:0::/root:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n")
        .file("/etc/group", "root:x:0:\npostgres:x:999:\n")
        .file("/start-postgres", START_POSTGRES)
        .command("sh /start-postgres")
}

/// PostgreSQL and Patroni, with the paths and the user of the Spilo image.
pub fn spilo(name: &str, postgres_installation: &Path) -> Builder {
    let mut image = postgres(name, postgres_installation).program(PYTHON);
    let lib = postgres_installation.to_str().unwrap();
    for program in ["pg_ctl", "pg_basebackup", "pg_controldata", "pg_rewind", "pg_waldump"] {
        image = image.program(&format!("{lib}/bin/{program}"));
    }
    // /usr/bin/python3.11 has its library in /usr/lib/python3.11.
    let python = fs::canonicalize(PYTHON).unwrap();
    image = image.python(&Path::new("/usr/lib").join(python.file_name().unwrap()));
    for module in PATRONI_MODULES {
        image = image.python(&Path::new(PYTHON_PACKAGES).join(module));
    }
    if !lib.ends_with("/15") {
        image = image.entry(Entry::link("usr/lib/postgresql/15", lib));
    }
    image
        .program(&format!("{lib}/lib/libpqwalreceiver.so"))
        .entry(Entry::text("usr/local/bin/patroni", 0o755, "#!/bin/sh\nexec python3 -m patroni \"$@\"\n"))
        .file("/etc/passwd", "root:x:0:0::/root:/bin/sh\npostgres:x:101:103::/tmp:/bin/sh\n")
        .file("/etc/group", "root:x:0:\npostgres:x:103:\n")
}

/// Python and its standard library. `Err` is the reason to skip a scenario.
pub fn python(name: &str) -> Result<Builder, String> {
    if let Some(why) = missing(&[PYTHON]) {
        return Err(why);
    }
    let library = Path::new("/usr/lib").join(fs::canonicalize(PYTHON).unwrap().file_name().unwrap());
    Ok(Builder::new(name).program(PYTHON).python(&library))
}

/// Python with the `kopf` command. `Err` is the reason to skip a scenario.
pub fn kopf(name: &str) -> Result<Builder, String> {
    let packages = std::env::home_dir().unwrap_or_default().join(KOPF);
    if let Some(why) = missing(&[PYTHON, packages.join("kopf").to_str().unwrap()]) {
        return Err(why);
    }
    let script = format!("#!/bin/sh\nPYTHONPATH='{}' exec python3 -m kopf \"$@\"\n", packages.display());
    let image = python(name)?.python(&packages);
    Ok(image.entry(Entry::text("usr/local/bin/kopf", 0o755, &script)))
}

/// The reason to skip a scenario if one of these programs is not installed.
pub fn missing(programs: &[&str]) -> Option<String> {
    let missing = programs.iter().find(|program| !Path::new(program).exists())?;
    Some(format!("{missing} is not installed (make test or make test-long installs it where it may)"))
}

/// Imports the images on every node.
#[track_caller]
pub fn import(cluster: &Cluster, images: &[Builder]) {
    for image in images {
        let archive = image.write(cluster.folder());
        cluster.trellis(&["image", "import", archive.to_str().unwrap(), "--all-nodes"]).ok();
    }
}
