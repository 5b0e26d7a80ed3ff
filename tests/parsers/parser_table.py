"""The fuzzing targets: each of the project's parsers, with valid inputs and the exception that it may raise.

Most functions here build valid example inputs, which the fuzzer (trials.py) then mutates. A failed test prints a
command of this form, which repeats the failing case:

python tests/parsers/parser_table.py replay SEED NUMBER NAME
"""

import base64
import gzip
import io
import json
import struct
import tarfile
import zipfile
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import numpy as np
from PIL import Image
from trials import Parser, main
from xlsx_file import xlsx

from gossip.apps.sweep.space import parse_grid_arguments
from gossip.apps.sweep.sweep_file import read_sweep
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.layout import parameter_layout
from gossip.builtin.models.portable import pack
from gossip.builtin.models.portable import read as read_model
from gossip.builtin.spec import from_canonical, from_table, load
from gossip.codec.answer import Answer, decode_answer, encode_answer
from gossip.codec.fragment import Fragment, decode_fragment, encode_fragment, fragment_span
from gossip.codec.offer import Offer, OfferRecord, decode_offer, encode_offer
from gossip.data.chunks import parse_manifest
from gossip.data.idx import parse_idx
from gossip.data.images import PIXELS_MAX, read_image
from gossip.data.recipes import read_recipe
from gossip.data.sources.opening import open_source
from gossip.data.sources.plain_pickle import read_plain_pickle
from gossip.data.sources.schema import load_schema
from gossip.data.zips import read_zip
from gossip.deploy.ssh.hostfile import parse_hostfile
from gossip.errors import DataError, GossipError, NetworkError, PeerError, SpecError
from gossip.kernels.blocks import BLOCK
from gossip.loop.saving.saved_member import SavedMember, read_saved_member
from gossip.node.checkpoint import Checkpoints, read_checkpoint
from gossip.node.find_swarm import find_swarm
from gossip.node.history import RunHistory, parse_event
from gossip.node.swarmfile import NAME, SwarmFile, read_swarm_file, write_swarm_file
from gossip.swarm.description import without_owner
from gossip.swarm.identity.key_files import create_secret, read_secret
from gossip.swarm.identity.owner import SwarmName
from gossip.swarm.identity.phrase import SECRET_BYTES, encode_phrase, read_phrase
from gossip.swarm.net import security, tickets, wire
from gossip.swarm.net.addresses import is_advertisable, is_listenable
from gossip.swarm.protocol.interface import messages
from gossip.swarm.thanks.audits import read_audits
from gossip.swarm.thanks.record import Record, Signer, read_record
from gossip.util import units

SPEC = """\
name = "test"
seed = 7
[data]
recipe = "glyphs"   # drawn
partition = "dirichlet(0.5)"
shards = 4
sample = "10%"
[model]
layers = ["conv 4 3x3 same", "batchnorm", "relu", "maxpool 2", "dense classes"]
freeze = ["0.*"]
[train]
time = "90 s"
batch = 32
learning_rate = 0.03
augment = ["flip", "crop 4"]
[node]
listen = "tcp://0.0.0.0:7700"
advertise = "192.0.2.7:7700,[2001:db8::7]:7700"
upload = "1 mbit/s"
backup = "cp {file} 'my place'"
"""
RECIPE = """\
name = "tiny"
format = "zips"
shape = [6, 6, 3]
classes = ["cat", "dog"]
mean = [0.5, 0.5, 0.5]
std = [1.0, 1.0, 0.25]
train_samples = 100
test_samples = 10
""" + "".join(
    f'[[files]]\nrole = "{role}"\nname = "{role} (1).zip"\nbytes = 9\nsha256 = "{digit * 64}"\nurls = ["http://a.example/b"]\n'
    for role, digit in (("train_images", "a"), ("test_images", "b"))
)
TABLE_SCHEMA = """\
classes = ["ill", "well"]
[dialect]
delimiter = ";"
encoding = "utf-8"
header = true
[columns]
patient = { role = "group" }
weight = { type = "number", decimal = ",", unit = "kg", missing = ["-999"] }
ward = { type = "category" }
seen = { type = "date", order = "day/month" }
diagnosis = { role = "label" }
"""
PHOTO_SCHEMA = 'classes = ["lotus", "rose"]\n[photos]\n'
HOSTS = """\
lab1                                    # a name
ada@lab2  slots=2, python="~/env/bin/python"
lab3:2222 advertise=203.0.113.5:7700; price = 0.12
ssh://ada@[2001:db8::7]:2222
aws:eu-central-1 count=4 type=c7a.xlarge spot hours=6
slurm:login.uni.edu count=16 partition=cpu hours=4
"""
SHAPE = (6, 6, 3)
BLOCKS = 21  # the model's size, in blocks of 256 parameters


def from_text(read: Callable[[str], object]) -> Callable[[bytes], object]:
    return lambda data: read(data.decode(errors="replace"))


def from_file(name: str, read: Callable[[Path], object]) -> Callable[[bytes], object]:
    """Adapt a parser of files to take bytes, which are written to `name` in a separate folder."""

    def read_file(data: bytes) -> object:
        path = Path(name.partition(".")[0], name)
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(data)
        return read(path)

    return read_file


def literals(*samples: str | bytes) -> Callable[[], Sequence[bytes]]:
    return lambda: [item.encode() if isinstance(item, str) else item for item in samples]


def written_bytes(name: str, write: Callable[[Path], object]) -> bytes:
    """Call `write` on a temporary file, and return the file's content."""
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    write(path)
    content = path.read_bytes()
    path.unlink()
    return content


# -- Experiments, hosts, and access files --------------------------------------------------------------------------


def canonical_specs() -> list[bytes]:
    experiment = canonical_experiment()
    return [experiment, from_canonical(experiment).owned_by("0f" * 32).canonical()]


def canonical_experiment() -> bytes:
    return from_table({"data": {"recipe": "glyphs"}, "model": {"preset": "lenet"}}).canonical()


def sweep(path: Path) -> object:
    """Parse a sweep file, after writing the experiment file that it refers to."""
    (path.parent / "test.toml").write_text(SPEC, encoding="utf-8")
    return read_sweep(path, (), {})


def quantity(value: str) -> object:
    """Parse `value` with every unit parser. Raises SpecError only if all of them reject it."""
    parsers = (
        units.parse_duration,
        units.parse_data_rate,
        units.parse_byte_size,
        units.parse_percentage,
        units.parse_factor,
    )
    results = []
    for read in parsers:
        try:
            results.append(read(value))
        except SpecError as error:  # another parser may accept it
            last_error = error
    if not results:
        raise last_error
    return results


def make_ticket() -> tickets.Ticket:
    """Return a ticket, the secret with which a node joins a run."""
    return tickets.mint(b"s" * 32, [("192.0.2.7:7700", b"k" * 32), ("a.example:1", b"l" * 32)], now=1e9)


def ticket_content() -> list[bytes]:
    """Return a ticket's decoded bytes without the checksum, so that mutations get past the checksum test."""
    letters = make_ticket().text()
    return [base64.b32decode(letters + "=" * (-len(letters) % 8))[:-4]]


def parse_ticket_body(body: bytes) -> object:
    return tickets.parse_ticket(base64.b32encode(tickets._with_checksum(body)).decode())


def hellos() -> list[bytes]:
    """Return handshake messages, with and without the sender's address."""
    permit = make_ticket().permit
    return [security.make_hello(permit, b"a" * 32, b"b" * 32, b"{}", address) for address in ("", "a.example:7700")]


def swarm_file() -> SwarmFile:
    return SwarmFile(swarm_id="00" * 8, swarm_key="11" * 32, spec_hash="22" * 8, key="33" * 32)


def saved_member() -> bytes:
    member = SavedMember(node_key="0" * 64, swarm=swarm_file(), experiment="{}", steps=3, notes={}, folder="x")
    return written_bytes("a.member", member.write)


def thanks_files() -> list[bytes]:
    """Return a thanks.json, which holds signed reports on how much work peers did."""
    signer = Signer(b"s" * 32, b"k" * 32, SwarmName(b"spechash", b"swarm--1"))
    report = signer.sign(messages.Thanks("Anna", ((b"o" * 32, "Bert", 9, 900, 60),) * 3))
    record = Record(key=b"k" * 32, spec_hash=b"spechash", swarm_id=b"swarm--1", words=((b"k" * 32, report),) * 2)
    return [msgspec.json.encode(record)]


def read_signed_reports(path: Path) -> object:
    record = read_record(path)
    return record and record.verified_reports()


# -- What peers send -----------------------------------------------------------------------------------------------


def control_messages() -> list[bytes]:
    update = messages.Update(b"k" * 32, "a.example:7700", 3, messages.State.ALIVE, messages.Status(9, speed=7))
    return [
        wire.encode_message(item)
        for item in (
            messages.Ping(7, (update,) * 3),
            messages.Members((update,) * 9),
            messages.Refusal(messages.PayloadKind.OFFER, 1, "BUSY", (update,)),
            messages.Command(1, "pause", "", b"s" * 64),
            messages.Holdings(3, b"\x07" * 40),
            messages.Thanks("Anna", ((b"k" * 32, "Bert", 9, 900, 60),) * 3, b"k" * 32, b"s" * 64),
        )
    ]


def offers() -> list[bytes]:
    """Return encoded offers: the quantised parameters that a node sends to a peer for averaging."""
    blocks = np.arange(0, BLOCKS, 2, dtype=np.int32)
    symbols = np.arange(blocks.size * BLOCK).astype(np.uint8)
    codes = np.full(blocks.size, 90, np.uint8)
    checks = np.arange(blocks.size, dtype=np.uint16)
    return [
        encode_offer(Offer(blocks, codes, checks, symbols & (2**bits - 1), bits=bits), BLOCKS).body
        for bits in (3, 4, 8)
    ]


def answers() -> list[bytes]:
    """Return an encoded answer: the update with which a peer replies to an offer."""
    rng = np.random.default_rng(1)
    failed = np.arange(9) % 4 == 3
    levels = rng.integers(-7, 8, (9, BLOCK)) * ~failed[:, None]
    return [encode_answer(Answer(np.full(9, 90, np.uint8), failed, levels.astype(np.int8).ravel())).body]


def fragments() -> list[bytes]:
    """Return an encoded fragment: one message of a model download."""
    first, count = fragment_span(BLOCKS, 0)
    peaks, levels = np.ones(count, np.float32), np.ones(count * BLOCK, np.int8)
    return [encode_fragment(Fragment(first, np.full(count, 9, np.uint8), peaks, levels, peaks, levels)).body]


# What the sender of an offer remembers about it, and needs in order to decode the answer.
OFFERED = OfferRecord(np.arange(9, dtype=np.int32), np.full(9, 100, np.uint8), 4, False)


# -- Models and runs -----------------------------------------------------------------------------------------------


def models() -> list[bytes]:
    layers = resolve_layers(("conv 2 3x3", "relu", "batchnorm", "dense classes"), SHAPE, 2)
    x = np.ones(list(parameter_layout(layers).values())[-1].end, np.float32)
    return [pack(layers, ("cat", "dog"), (0.5,) * 3, (1.0,) * 3, x, b'{"name":"test"}')]


def checkpoints() -> list[bytes]:
    arrays = {"x": np.ones(99, np.float32), "at": np.arange(9, dtype=np.int32)}
    return [Checkpoints(Path("checkpoints")).save(1, arrays, {"a": [1, {"b": None}]}).read_bytes()]


EVENTS = "".join(
    json.dumps({"t": n, "node": "0", "event": event, "step": n, "loss": 0.5, "outcome": "finished", "peer": "x"}) + "\n"
    for n, event in enumerate(("started", "training", "link_up", "status", "status", "evaluated", "finished"))
)


def read_run_metrics(path: Path) -> object:
    log = RunHistory(path)
    log.update()
    return log.metrics


# -- Data ----------------------------------------------------------------------------------------------------------


def picture(shade: int, kind: str = "PNG") -> bytes:
    stream = io.BytesIO()
    Image.new("RGB", SHAPE[:2], (shade, 99, 0)).save(stream, kind)
    return stream.getvalue()


PICTURES = {f"{label}/{n}.png": picture(9 * n + ord(label[0])) for label in ("cat", "dog") for n in range(3)}


def zips() -> list[bytes]:
    contents = []
    for method in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        stream = io.BytesIO()
        with zipfile.ZipFile(stream, "w", method) as archive:
            for name, content in PICTURES.items():
                archive.writestr(name, content)
        contents.append(stream.getvalue())
    return contents


def tars() -> list[bytes]:
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as archive:
        for name, content in PICTURES.items():
            info = tarfile.TarInfo(name)
            info.size = len(content)
            archive.addfile(info, io.BytesIO(content))
    return [stream.getvalue(), gzip.compress(stream.getvalue())]


def read_samples(path: Path) -> object:
    """Open a data source, and decode its first 20 samples as a run would."""
    source = open_source(path)
    shape = source.reader.shape(0)
    return source.classes, [source.reader.pixels(number, shape, "pad") for number in range(min(20, len(source.items)))]


def spreadsheets() -> list[bytes]:
    rows = [("length", "ward", "class"), *((n / 4, "ns"[n % 2], float(n % 3)) for n in range(40))]
    return [xlsx({"Notes": [("made on Monday",)], "Data": rows})]


def tables_of_numbers() -> list[bytes]:
    rows = [("id", "length", "mass", "species"), *((n, n % 7 + 0.5, f"1,{n:03}", "ab"[n % 2]) for n in range(30))]
    tabs = [("x", "y", "label"), *((n * n, -n / 7, n % 3) for n in range(30))]
    aligned = "".join(f"{n / 4:<9} {n % 5}\t{1 + n % 3}\n" for n in range(30))
    image = [("label", *range(64)), *((n % 2, *(n * m % 251 for m in range(64))) for n in range(12))]
    return [
        "".join('"' + '";"'.join(map(str, row)) + '"\r\n' for row in rows).encode(),
        "".join("\t".join(map(str, row)) + "\n" for row in tabs).encode("utf-16"),
        "".join(",".join(map(str, row)) + "\n" for row in image).encode(),
        aligned.encode(),
    ]


def tables_with_unknown_suffix() -> list[bytes]:
    """Return tables whose format must be detected from the content: commented CSV, ARFF and gzipped CSV."""
    rows = "".join(f"{n * 7 % 30}.5, {'xyz'[n % 3]}, {'ab'[n % 2]}\n" for n in range(30))
    arff = "% made up\n@relation r\n@attribute 'a b' real\n@attribute w {x,y,z}\n@attribute class {a,b}\n@data\n"
    return [f"|a comment\n{rows}".encode(), (arff + rows).encode(), gzip.compress(rows.encode(), mtime=0)]


def tables_in_json() -> list[bytes]:
    records = [{"label": "ab"[n % 2], "x": n * 1.5, "y": None if n % 5 else n} for n in range(20)]
    columns = {"label": [n % 2 for n in range(20)], "x": [n / 3 for n in range(20)]}
    documents = [json.dumps(item).encode() for item in (records, columns, {"version": 1, "data": records})]
    return [*documents, "\n".join(map(json.dumps, records)).encode()]


def read_picture_listing(data: bytes) -> object:
    """Parse `data` as a table that lists picture files."""
    for name, content in PICTURES.items():
        path = Path("named", name.replace("/", "_"))
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content)
    return from_file("named.csv", read_samples)(data)


PICTURE_LISTING_ROWS = "".join(f"{name.replace('/', '_')},{name[:3]},{n % 2}\n" for n, name in enumerate(PICTURES))
RECORDS = [{"file": name.replace("/", "_"), "class": name[:3], "split": "train"} for name in PICTURES]
COCO = {
    "images": [{"id": n, "file_name": name.replace("/", "_")} for n, name in enumerate(PICTURES)],
    "annotations": [{"image_id": n, "category_id": n % 2} for n in range(len(PICTURES))],
    "categories": [{"id": 0, "name": "cat"}, {"id": 1, "name": "dog"}],
}


def pickles() -> list[bytes]:
    """Return pickles in the Python 2 format of CIFAR's files, with byte strings and a numpy array."""
    array = (
        b"cnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\nK\x00\x85U\x01b\x87R(K\x01M\x06\x00M\x00\x0c\x86"
        b"cnumpy\ndtype\nU\x02u1K\x00K\x01\x87R(K\x03U\x01|NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xffK\x00tb\x89T\x00H\x00\x00"
        + bytes(range(256)) * 72
        + b"tb"
    )
    labels = b"](K\x00K\x01K\x00K\x01K\x00K\x01e"
    return [
        b"\x80\x02}q\x01(U\x04dataq\x02" + array + b"U\x06labels" + labels + b"U\x0bbatch_labelU\x03abcu.",
        b"\x80\x02}q\x01(U\x04data" + array + b"U\x06labels](U\x03catU\x03dogU\x03catU\x03dogU\x03catU\x03doge" + b"u.",
    ]


def read_idx_with_labels(data: bytes) -> object:
    """Parse `data` as an idx image file, next to a valid label file."""
    Path("idx").mkdir(exist_ok=True)
    Path("idx/train-labels-idx1-ubyte").write_bytes(struct.pack(">II", 0x0801, 6) + bytes(n % 2 for n in range(6)))
    Path("idx/train-images-idx3-ubyte").write_bytes(data)
    return read_samples(Path("idx"))


def idx_files() -> list[bytes]:
    plain = struct.pack(">IIII", 0x0803, 6, 3, 4) + bytes(range(72))
    return [plain, gzip.compress(plain)]


def npz_files() -> list[bytes]:
    stream = io.BytesIO()
    np.savez(stream, x_train=np.zeros((6, 5, 5), np.uint8), y_train=np.arange(6) % 2)
    return [stream.getvalue()]


def read_array_in_npz(data: bytes) -> object:
    """Parse `data` as the image array of an .npz file. Mutating the archive itself would only fail its checksum."""
    labels = io.BytesIO()
    np.save(labels, np.arange(6) % 2)
    with zipfile.ZipFile("x.npz", "w") as archive:
        archive.writestr("images.npy", data)
        archive.writestr("labels.npy", labels.getvalue())
    return read_samples(Path("x.npz"))


def npy_files() -> list[bytes]:
    contents = []
    for images in (np.zeros((6, 5, 5), np.uint8), np.ones((6, 5))):
        stream = io.BytesIO()
        np.save(stream, images)
        contents.append(stream.getvalue())
    return contents


def parquet_files() -> list[bytes]:
    import pyarrow
    from pyarrow import parquet

    images = [{"bytes": content, "path": None} for content in PICTURES.values()]
    numbers = {"x": [n / 3 for n in range(20)], "label": [n % 2 for n in range(20)]}
    contents = []
    for columns in ({"image": images, "label": [n % 2 for n in range(6)]}, numbers):
        stream = io.BytesIO()
        parquet.write_table(pyarrow.table(columns), stream)
        contents.append(stream.getvalue())
    return contents


def manifests() -> list[bytes]:
    chunk = {"part": "train", "samples": 2, "bytes": 2 * 110, "sha256": "a" * 64}
    manifest = {"shape": SHAPE, "classes": ["cat", "dog"], "counts": {"train": [1, 1], "test": [1, 1]}}
    manifest |= {"mean": [0.5] * 3, "std": [1.0] * 3, "chunks": [chunk, chunk | {"part": "test"}]}
    return [json.dumps(manifest).encode()]


PARSERS = {
    "experiment": Parser(literals(SPEC), from_file("test.toml", load), SpecError),
    "swarm's spec": Parser(canonical_specs, from_canonical, SpecError),
    "spec without owner": Parser(canonical_specs, without_owner, SpecError),
    "recipe": Parser(literals(RECIPE), from_file("recipe.toml", read_recipe), SpecError),
    "schema": Parser(literals(TABLE_SCHEMA, PHOTO_SCHEMA), from_file("schema.toml", load_schema), SpecError),
    "sweep file": Parser(
        literals(
            'spec = "test.toml"\nsample = "10%"\n[grid]\ntrain.learning_rate = [0.03, 0.1]\ntrain.batch = [16, 32]\n'
        ),
        from_file("sweep.toml", sweep),
        SpecError,
    ),
    "--grid": Parser(
        literals("train.learning_rate=0.03,0.1", "train.batch=16..256", "train.augment=[],['flip']"),
        from_text(lambda word: parse_grid_arguments([word])),
        SpecError,
    ),
    "quantity": Parser(literals("90 s", "1.5 mbit/s", "4 GB", "5%", "10x"), from_text(quantity), SpecError),
    "address": Parser(
        literals("tcp://a.example:7700/", "192.0.2.7:7700,[2001:db8::7]:7700", "[fe80::1%eth0]:1"),
        from_text(lambda word: (is_advertisable(word), is_listenable(word))),
        SpecError,
    ),
    "hostfile": Parser(literals(HOSTS), from_text(lambda hosts: parse_hostfile(hosts, "hosts")), SpecError),
    "ticket": Parser(
        lambda: [f"gossip node --join {make_ticket().text()} --listen :0\nvalid until".encode()],
        from_text(tickets.parse_ticket),
        NetworkError,
    ),
    "ticket's content": Parser(ticket_content, parse_ticket_body, NetworkError),
    "place of a swarm": Parser(lambda: [make_ticket().text().encode()], from_text(find_swarm), GossipError),
    "hello": Parser(hellos, security.parse_hello, PeerError),
    "welcome": Parser(
        lambda: [
            security.encode_welcome(b"s" * 32, b"{}", security.Greeting("0.9.0", "Anna")),
            security.encode_refusal(security.HelloRefusal("BAD_SPEC", "no")),
        ],
        lambda data: security.parse_reply(data, b"p" * 32),
        PeerError,
    ),
    "key file": Parser(
        lambda: [written_bytes("a.key", lambda path: create_secret(path, "gossip test key 1: ", b"s" * 32))],
        from_file("test.key", lambda path: (path.chmod(0o600), read_secret(path, "gossip test key 1: ", "a key"))),
        NetworkError,
    ),
    "swarm.json": Parser(
        lambda: [written_bytes(f"a/{NAME}", lambda path: write_swarm_file(path.parent, swarm_file()))],
        from_file(NAME, lambda path: read_swarm_file(path.parent)),
        SpecError,
    ),
    "thanks.json": Parser(thanks_files, from_file("thanks.json", read_signed_reports), SpecError),
    "audits.jsonl": Parser(
        literals(f'{{"t":1.5,"key":"{"ab" * 32}","verdict":"sound","samples":900}}\n' * 3),
        from_file("audits.jsonl", lambda path: read_audits([path.parent])),
        SpecError,
    ),
    "phrase": Parser(literals(encode_phrase(b"a secret of ours"[:SECRET_BYTES])), from_text(read_phrase), SpecError),
    "saved member": Parser(lambda: [saved_member()], from_file("x.member", read_saved_member), SpecError),
    "control message": Parser(control_messages, wire.decode_message, PeerError),
    "payload header": Parser(
        lambda: [wire.encode_header(messages.Header(messages.PayloadKind.ANSWER, 7, 9, 8, 2, 77), b"the-spec")],
        lambda data: wire.decode_header(data, b"the-spec"),
        PeerError,
    ),
    "offer": Parser(offers, lambda data: decode_offer(data, BLOCKS), PeerError),
    "answer": Parser(answers, lambda data: decode_answer(data, OFFERED), PeerError),
    "fragment": Parser(fragments, lambda data: decode_fragment(data, BLOCKS, 0), PeerError),
    "model file": Parser(models, from_file("model.safetensors", read_model), SpecError),
    "checkpoint": Parser(checkpoints, from_file("checkpoint-1.safetensors", read_checkpoint), SpecError),
    "event": Parser(literals(*EVENTS.splitlines()), from_text(parse_event), GossipError),
    "events.jsonl": Parser(literals(EVENTS), from_file("events.jsonl", read_run_metrics), GossipError),
    "table of numbers": Parser(tables_of_numbers, from_file("numbers.csv", read_samples), DataError),
    "table of any name": Parser(tables_with_unknown_suffix, from_file("table.data", read_samples), DataError),
    "table in JSON": Parser(tables_in_json, from_file("rows.json", read_samples), DataError),
    "table of names": Parser(
        literals("file,class,fold\n" + PICTURE_LISTING_ROWS, json.dumps(RECORDS), json.dumps(COCO)),
        read_picture_listing,
        DataError,
    ),
    "pickle": Parser(pickles, lambda data: read_plain_pickle(data, "data_batch_1"), DataError),
    "CIFAR": Parser(pickles, from_file("data_batch_1", lambda path: read_samples(path.parent)), DataError),
    "idx of a recipe": Parser(idx_files, lambda data: parse_idx(data, (6, 3, 4)), DataError),
    "idx": Parser(idx_files, read_idx_with_labels, DataError),
    "npz": Parser(npz_files, from_file("arrays.npz", read_samples), DataError),
    "array in npz": Parser(npy_files, read_array_in_npz, DataError),
    "zip of a recipe": Parser(zips, lambda data: read_zip(data, ("cat", "dog"), SHAPE, 99), DataError),
    "zip": Parser(zips, from_file("pictures.zip", read_samples), DataError),
    "tar": Parser(tars, from_file("pictures.tar", read_samples), DataError),
    "picture": Parser(
        lambda: [picture(200, kind) for kind in ("PNG", "JPEG", "GIF", "BMP", "TIFF", "PPM")],
        lambda data: read_image(data, SHAPE, name="a picture"),
        DataError,
        memory=16 * PIXELS_MAX,  # a short file may hold a large picture of one colour
    ),
    "manifest": Parser(manifests, lambda data: parse_manifest(data, "manifest.json"), DataError),
    "spreadsheet": Parser(spreadsheets, from_file("table.xlsx", read_samples), DataError),
    "parquet": Parser(parquet_files, from_file("table.parquet", read_samples), DataError),
}

if __name__ == "__main__":
    main(PARSERS)
