"""`murmura serve`'s API, through the official client."""

import json
import socket
import threading
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection

import openai
import pytest

from murmura.node.http.completions.scheduler import Scheduler
from murmura.node.http.listener import CONNECTIONS_MAX
from testkit.node.serving.server import served
from testkit.patience import PATIENCE_S, until
from tests.node.serving.scripted import ANSWER, Scripted

pytestmark = pytest.mark.filterwarnings("ignore:deprecated$")  # the client's `completions`
HELLO = {"model": "any", "messages": [{"role": "user", "content": "Hello"}]}
TOOL = {"type": "function", "function": {"name": "clock"}}


@contextmanager
def serving(script, scheduler, api_key=""):
    with served(script.model, scheduler, api_key) as client:
        try:
            yield client
        finally:
            script.tokens.release(100)
    assert (script.open, scheduler.admitted) == (set(), 0)


@pytest.fixture
def script():
    return Scripted()


@pytest.fixture
def scheduler():
    return Scheduler(parallel=1, queue=1)


@pytest.fixture
def client(script, scheduler):
    with serving(script, scheduler) as client:
        yield client


def refused(kind, detail):
    return pytest.raises(kind, check=lambda error: detail in str(error.body))


def connect(client):
    return socket.create_connection((client.base_url.host, client.base_url.port), PATIENCE_S)


def post(client, body):
    connection = connect(client)
    head = b"POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
    connection.sendall(head % len(body) + body)
    return connection


def test_the_model_is_listed(client):
    assert list(client.models.list()) == [client.models.retrieve("letters")]
    with refused(openai.NotFoundError, "model_not_found"):
        client.models.retrieve("other")
    with refused(openai.NotFoundError, "invalid_request_error"):
        client.embeddings.create(model="letters", input="a")


@pytest.mark.parametrize(
    ("options", "text", "reason", "tokens"),
    [
        ({"stop": None, "user": "ignored"}, ANSWER, "stop", 21),
        ({"max_tokens": 4}, "Grü", "length", 4),
        ({"max_completion_tokens": 3}, "Gr\ufffd", "length", 3),
        ({"stop": ", f"}, "Grüße", "stop", 10),
        ({"stop": ["friends", "Bye!", ""]}, ANSWER, "stop", 21),
    ],
)
def test_an_answer_is_the_same_whole_and_streamed(client, options, text, reason, tokens):
    whole = client.chat.completions.create(**HELLO, **options)
    assert (whole.choices[0].message.content, whole.choices[0].finish_reason) == (text, reason)
    assert (whole.usage.completion_tokens, whole.usage.total_tokens) == (tokens, 5 + tokens)
    *chunks, last = client.chat.completions.create(
        **HELLO, **options, stream=True, stream_options={"include_usage": True}
    )
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == text
    assert (chunks[-1].choices[0].finish_reason, last.usage) == (reason, whole.usage)
    for response in (whole, *chunks, last):
        assert type(response).model_validate(response.to_dict()).system_fingerprint == "step-7"


def test_text_completions_take_batches_and_token_ids(client, script):
    found = client.completions.create(model="", prompt=["a", "bc"], n=2, max_tokens=2, echo=True)
    assert [choice.text for choice in found.choices] == ["aGr", "aGr", "bcGr", "bcGr"]
    assert (found.usage.prompt_tokens, found.usage.completion_tokens) == (3, 8)
    chunks = client.completions.create(model="", prompt=[72, 105], stream=True)
    assert "".join(chunk.choices[0].text for chunk in chunks).encode() == script.answer[:16]
    assert script.prompts[-1] == "Hi"


def test_messages_may_have_parts(client, script):
    system = {"role": "developer", "content": [{"type": "text", "text": "Be brief."}]}
    client.chat.completions.create(model="", messages=[system, *HELLO["messages"]])
    assert script.prompts == ["Be brief.\nHello"]


def test_system_messages_are_merged_as_in_training(client, script):
    roles = {"A": "system", " ": "system", "Hello": "user", "B": "developer"}
    messages = [{"role": role, "content": text} for text, role in roles.items()]
    for some in (messages, messages[1:3]):
        client.chat.completions.create(model="", messages=some)
    assert script.prompts == ["A\n\nB\nHello", "Hello"]


@pytest.mark.parametrize("choice", ["auto", "none"])
def test_a_model_without_tools_answers_an_offer_in_text(client, script, choice):
    found = client.chat.completions.create(**HELLO, tools=[TOOL], tool_choice=choice)
    assert (found.choices[0].message.content, script.prompts) == (ANSWER, ["Hello"])


def test_batches_and_log_probabilities_are_bounded(client):
    assert len(client.completions.create(model="", prompt=["a"] * 20, max_tokens=1).choices) == 20
    with refused(openai.BadRequestError, "at most 128 choices"):
        client.completions.create(model="", prompt=["a"] * 65, n=2)
    with refused(openai.BadRequestError, "at most 1,048,576 log probabilities"):
        client.completions.create(model="", prompt=["a" * 9999] * 9, echo=True, logprobs=20)


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        ({"messages": []}, "'param': 'messages'"),
        ({"messages": [{"role": "robot", "content": "a"}]}, "role"),
        ({"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}, "images, audio"),
        ({"messages": [{"role": "user", "content": "a" * 20_000}]}, "context_length_exceeded"),
        ({"max_tokens": 10**9}, "context_length_exceeded"),
        ({"max_tokens": 10**9}, "This model's maximum context length is"),
        ({"max_tokens": 0}, "'param': 'max_tokens'"),
        ({"temperature": "hot"}, "'param': 'temperature'"),
        ({"temperature": 10**400}, "'param': 'temperature'"),
        ({"logit_bias": {"a": 1}}, "token IDs"),
        ({"logit_bias": {"256": 1}}, "token IDs"),
        ({"messages": [{"role": "system", "content": ""}]}, "at least one message"),
        ({"messages": [{"role": "tool", "content": "3"}]}, "the messages have tool calls"),
        ({"messages": [{"role": "assistant", "tool_calls": [{}]}]}, "malformed tool call"),
        ({"tools": [{}]}, "must be a function with a name"),
        ({"tools": [TOOL], "tool_choice": "required"}, "forcing a call"),
        ({"tools": [TOOL], "tool_choice": TOOL}, "forcing a call"),
        ({"top_logprobs": 2}, "requires `logprobs: true`"),
        ({"logprobs": True, "top_logprobs": 21}, "'param': 'top_logprobs'"),
    ],
)
def test_bad_requests_are_refused_before_streaming(client, body, problem):
    with refused(openai.BadRequestError, problem):
        client.chat.completions.create(**HELLO, stream=True, extra_body=body)


@pytest.mark.parametrize("body", [b"", b"[]", b"{}", b"\xff", b"[" * 9999, b'{"prompt": []}'])
def test_malformed_bodies_are_refused(client, body):
    with post(client, body) as connection:
        assert connection.recv(12) == b"HTTP/1.1 400"


@pytest.mark.parametrize("size", [1 << 20, 20 << 20])
def test_an_oversized_body_is_refused(client, size):
    with pytest.raises(openai.APIStatusError, match=r"413.*exceeds"):
        client.completions.create(model="", prompt="a" * size)


@pytest.mark.parametrize("framing", [("Content-Length", "2"), ("Transfer-Encoding", "chunked")])
def test_a_refusal_that_precedes_the_body_says_that_the_connection_ends(client, framing):
    with closing(HTTPConnection(client.base_url.host, client.base_url.port, PATIENCE_S)) as http:
        http.putrequest("POST", "/v1/completions")
        http.putheader("Origin", "http://a.example")
        http.putheader(*framing)
        http.endheaders()
        with http.getresponse() as response:
            assert (response.status, response.will_close) == (403, True)


def test_a_connection_serves_one_complete_request_after_another(client):
    with closing(HTTPConnection(client.base_url.host, client.base_url.port, PATIENCE_S)) as http:
        for request in [("GET", "/v1/models"), ("POST", "/v1/completions", '{"prompt": ""}')] * 2:
            http.request(*request)
            with http.getresponse() as response:
                response.read()
                assert (response.status, response.will_close) == (200, False)


def test_a_full_queue_refuses_and_a_departed_client_frees_its_place(client, script, scheduler):
    script.tokens = threading.Semaphore(1)
    with client.chat.completions.create(**HELLO, stream=True) as running:
        with post(client, b'{"prompt": "waiting"}'):
            until(lambda: scheduler.admitted == 2)
            with pytest.raises(openai.RateLimitError, match="queue is full"):
                client.chat.completions.create(**HELLO)
        until(lambda: scheduler.admitted == 1)
        script.tokens.release(100)
        assert list(running)[-1].choices[0].finish_reason == "stop"
    assert script.prompts == ["Hello"]


@pytest.mark.parametrize("stream", [b"true", b"false"])
def test_a_disconnect_frees_the_cache(client, script, stream):
    script.answer, script.tokens = b"a" * 16_000, threading.Semaphore(2)
    with post(client, b'{"prompt": "", "max_tokens": 16000, "stream": %s}' % stream):
        until(lambda: script.open)
    # Too few permits to finish.
    until(lambda: script.tokens.release() or not script.open, every_s=0.02)


def test_idle_connections_do_not_displace_an_answer(client, script):
    script.tokens = threading.Semaphore(1)
    with client.chat.completions.create(**HELLO, stream=True) as running, ExitStack() as stack:
        idle = [stack.enter_context(connect(client)) for _ in range(CONNECTIONS_MAX + 5)]
        assert idle[0].recv(1) == b""
        script.tokens.release(100)
        assert list(running)[-1].choices[0].finish_reason == "stop"


@pytest.mark.slow
def test_an_answer_outlasts_the_timeout_of_a_stalled_request(client, script):
    script.tokens = threading.Semaphore(1)
    with (
        client.chat.completions.create(**HELLO, stream=True) as running,
        connect(client) as stalled,
    ):
        stalled.sendall(b"POST /v1/completions HTTP/1.1\r\n")
        assert stalled.recv(1) == b""
        script.tokens.release(100)
        assert list(running)[-1].choices[0].finish_reason == "stop"


@pytest.mark.parametrize(
    ("answer", "error"), [(b"", openai.InternalServerError), (b"Hi", openai.APIError)]
)
def test_a_failure_of_the_model_reaches_the_client(client, script, answer, error):
    script.answer = answer
    with pytest.raises(error, match="no replica"):
        list(client.chat.completions.create(**HELLO, stream=True))


@pytest.mark.parametrize("headers", [{"Host": "a.example"}, {"Origin": "http://a.example"}])
def test_other_names_and_origins_need_a_key(client, script, scheduler, headers):
    with pytest.raises(openai.PermissionDeniedError):
        client.models.list(extra_headers=headers)
    with serving(script, scheduler, api_key="secret") as guarded:
        with refused(openai.AuthenticationError, "invalid_api_key"):
            guarded.chat.completions.create(**HELLO)
        assert guarded.with_options(api_key="secret").models.list(extra_headers=headers).data


def test_web_pages_are_allowed_only_with_a_key(client, script, scheduler):
    def ask(client, method, **headers):
        with closing(
            HTTPConnection(client.base_url.host, client.base_url.port, PATIENCE_S)
        ) as http:
            body = json.dumps(HELLO | {"stream": True}) if method == "POST" else None
            http.request(
                method, "/v1/chat/completions", body, {"Origin": "http://a.example", **headers}
            )
            with http.getresponse() as response:
                response.read()
                names = (f"Access-Control-Allow-{name}" for name in ("Origin", "Headers"))
                return response.status, *map(response.getheader, names)

    assert ask(client, "OPTIONS") == (403, None, None)
    with serving(script, scheduler, api_key="secret") as guarded:
        assert ask(guarded, "OPTIONS") == (204, "*", "Authorization, *")
        assert ask(guarded, "POST") == (401, "*", None)
        assert ask(guarded, "POST", Authorization="Bearer secret") == (200, "*", None)
