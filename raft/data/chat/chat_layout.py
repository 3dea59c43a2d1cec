"""Render the answers of a conversation as a model with a chat template writes them: with lead, thoughts and calls.

The *lead* is the text between the generation prompt and the answer, such as a channel or empty thoughts.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from itertools import pairwise

from raft.core.errors import UserError
from raft.data.chat.layouts import PlainChatLayout, Segment
from raft.data.chat.probes import END_OF_THOUGHTS, PROBE, lead_of
from raft.data.chat.thought_layout import SPOT, opened_by
from raft.data.chat.thoughts import THINK, THOUGHT, closing_of, leading_thoughts, opens_thoughts, with_thoughts
from raft.data.chat.tool_calls import split_calls, uses_tools, with_tools
from raft.data.chat.tool_turns import ToolTurns
from raft.data.messages import PREFILL, Message, assistant

RenderAnswer = Callable[[Message], str]
"""An answer -> the text of one fixed conversation that ends with that answer."""


class ChatLayout(PlainChatLayout):
    """The tokenizer's chat template, for prompts and for answers."""

    # ---------------------------------------------------------------- a conversation

    def _split(
        self, messages: Sequence[Message], answers: Sequence[int], no_loss: Collection[int], *, keeps_answers: bool
    ) -> list[Segment]:
        prompts = {i: self.render_prompt(messages[:i]) for i in answers}
        turns = {i: self._turn(messages[: i + 1], prompts[i]) for i in answers}
        segments = self._within_last_prompt(messages, prompts, turns, no_loss)

        trained = {*answers} - {*no_loss}
        has_all_answers = len(segments) == 2 * len(answers)
        has_loss = any(segment.is_response for segment in segments)
        if not has_all_answers and uses_tools(messages):  # the calls must be trained on
            segments = self._as_episode(messages, prompts, turns, no_loss)
        elif keeps_answers and not trained <= {segment.message_index for segment in segments}:
            first = min(trained)
            later_turns = {i: turn for i, turn in turns.items() if i >= first}
            segments = self._as_episode(messages, {first: prompts[first]}, later_turns, no_loss)
        elif not has_loss and len(answers) > 1:
            segments = self.segments(messages, last_only=True, no_loss=no_loss)

        *earlier, last = segments
        if last.text.endswith(self.end):
            last = replace(last, text=last.text + self.markup.after_end)
        return [*earlier, last]

    def _within_last_prompt(
        self, messages: Sequence[Message], prompts: dict[int, str], turns: dict[int, str], no_loss: Collection[int]
    ) -> list[Segment]:
        """Split the rendered conversation, which is the last prompt plus its answer, into segments.

        An earlier answer gets its own segment only if this text has it directly after its prompt. Otherwise the
        template has rewritten the answer, which then stays context.

        Args:
            prompts, turns: the index of each answer -> its prompt, and what the model writes after that prompt.
        """
        last = max(prompts)
        text = prompts[last] + turns[last]
        header = self.answer.header  # part of the response, because other programs leave it to the model
        segments: list[Segment] = []
        consumed_chars = 0
        for i, prompt in prompts.items():
            forms = self._forms_of_answer(messages[: i + 1], prompt, turns[i], has_loss=i not in no_loss)
            answer = next((form for form in forms if text.startswith(prompt + form)), None)
            if answer and len(prompt) >= consumed_chars:
                segments.append(Segment(prompt[consumed_chars:].removesuffix(header)))
                segments.append(Segment(header + answer, is_response=i not in no_loss, message_index=i))
                consumed_chars = len(prompt + answer)
        return segments

    def _forms_of_answer(self, messages: Sequence[Message], prompt: str, turn: str, *, has_loss: bool) -> list[str]:
        """List the forms in which the last message may stand once other turns follow it, the most complete first.

        A trained answer keeps its lead and its thoughts. With tools, an answer without thoughts may lose its lead,
        because servers send it back that way.
        """
        forms = [turn]
        if not has_loss or (uses_tools(messages) and not leading_thoughts(messages[-1]["content"])[0]):
            forms += [self._plain_answer(messages, prompt), END_OF_THOUGHTS.split(turn)[-1].lstrip()]
        if _ends_with_calls(messages):  # the model must learn to stop there
            return forms
        return forms + [form.removesuffix(self.end) for form in forms]

    def _as_episode(
        self, messages: Sequence[Message], prompts: dict[int, str], turns: dict[int, str], no_loss: Collection[int]
    ) -> list[Segment]:
        """Append each turn to the text before it, as a sampled episode does, whatever the template would rewrite."""
        contexts = [prompts[min(prompts)]]
        for i, following in pairwise(turns):
            contexts.append(ToolTurns(self).following(messages[: i + 1], messages[i + 1 : following], turns[i]))
        segments = []
        for context, (i, turn) in zip(contexts, turns.items(), strict=True):
            segments.append(Segment(context))
            segments.append(Segment(turn, is_response=i not in no_loss, message_index=i))
        return segments

    # ---------------------------------------------------------------- one turn

    def scored_text(self, messages: Sequence[Message], response: str, prompt: str, end: str) -> str:
        conversation = [*messages, assistant(response)]
        try:
            turn = self._turn(conversation, prompt)
        except UserError:  # the template rejects the calls that a model has written, so they stay text
            return self.response_text(response, end=end)
        if _ends_with_calls(conversation) and not turn.endswith(self.end):
            turn = turn.removesuffix(self.markup.call_writer.end_of_calls or "")
        return turn.removesuffix(self.end) + end

    def _start_of_answer(self, messages: Sequence[Message], start: str, prompt: str) -> str:
        messages = self.readable(messages)
        thoughts = self.markup.thoughts
        is_within_thoughts = start.lstrip().startswith(THINK) and THOUGHT not in start
        if is_within_thoughts and thoughts and thoughts.opening:
            lead, has_spot, _ = self._answer_text(messages, with_thoughts(SPOT, "."), prompt).partition(SPOT)
            prefilled_thoughts = self.protect(start.lstrip().removeprefix(THINK).lstrip("\n"), "assistant")
            return lead + prefilled_thoughts if has_spot else prefilled_thoughts

        text = self._answer_text(messages, start, prompt)
        if THINK in start or THOUGHT in start:
            return text
        if opened := opened_by(prompt + text[: -len(start)]):  # the answer must follow the thoughts
            return f"{closing_of(opened)}\n{text}"
        return text

    def _turn(self, messages: Sequence[Message], prompt: str) -> str:
        """Format the last message as the model writes it after ``prompt``, with its end token."""
        prefill = messages[-2].get(PREFILL, "") if len(messages) > 1 else ""
        messages = self.readable(messages)
        before, content = messages[:-1], messages[-1]["content"]
        if _ends_with_calls(messages):
            turn = self._turn_with_calls(before, content, prompt)
            prefilled = turn[: turn.find(prefill) + len(prefill)]  # the prompt may have started the first call
            return turn.removeprefix(prefilled) if prompt.endswith(prefilled) else turn
        if prefill:  # the prompt has the lead already
            return self.protect(content, "assistant") + self.end
        return self._answer_text(before, content, prompt) + self.end

    def _turn_with_calls(self, messages: Sequence[Message], content: str, prompt: str) -> str:
        if not uses_tools(messages):
            messages = with_tools(messages, [])
        text = self.markup.call_writer.write(messages, content)
        if self.markup.thoughts is None:
            return text
        thoughts = self.protect(leading_thoughts(content)[0], "assistant")
        if opens_thoughts(text):  # some templates write thoughts only before calls
            return text
        return self.markup.thoughts.before_calls(thoughts, prompt) + text

    # ---------------------------------------------------------------- the lead and the thoughts of an answer

    def _answer_text(self, messages: Sequence[Message], content: str, prompt: str) -> str:
        """Format all that the model writes after ``prompt``, the rendered ``messages``, except for the end token."""
        render = self._answer_renderer(messages, prompt)
        text = self._with_model_thought_markup(render, content, prompt)
        if text is None:
            text = self._with_rendered_thoughts(render, content, prompt)
        if text is None:
            text = self._with_lead(render, content, prompt)
        return text

    def _answer_renderer(self, messages: Sequence[Message], prompt: str) -> RenderAnswer:
        """Make a function that renders the messages with an answer, and each distinct answer only once."""
        rendered: dict[str, str] = {}

        def render(answer: Message) -> str:
            key = repr(answer)
            if key not in rendered:
                try:
                    rendered[key] = self.render([*messages, answer])
                except UserError:  # some templates render only prompts
                    rendered[key] = prompt + PROBE
            return rendered[key]

        return render

    def _with_model_thought_markup(self, render: RenderAnswer, content: str, prompt: str) -> str | None:
        """Format an answer with its leading thoughts in the model's markup; None if it has none that need rewriting."""
        thoughts, answer = leading_thoughts(content)
        if not thoughts or self.markup.thoughts is None:
            return None
        plain_lead = lead_of(render, prompt)
        full_text = render(assistant(content.removesuffix(answer) + PROBE))
        lead = self.markup.thoughts.lead(self.protect(thoughts, "assistant"), prompt, full_text, plain_lead)
        if lead is None:
            return None
        return lead + self._body(answer)

    def _with_rendered_thoughts(self, render: RenderAnswer, content: str, prompt: str) -> str | None:
        """Let the template lay out the thoughts in a content; None if it drops them or repeats one of their tags."""
        closing = END_OF_THOUGHTS.search(content)
        if not closing:
            return None
        thoughts = self.protect(content[: closing.start()], "assistant").replace(THINK, "").strip()
        answer = content[closing.end() :].lstrip()
        before_answer = render(assistant(content.removesuffix(answer) + PROBE)).rpartition(PROBE)[0]
        if not before_answer.startswith(prompt):
            return None
        lead = before_answer.removeprefix(prompt)
        opens_twice = prompt.rstrip().endswith(THINK) and THINK in lead
        if thoughts not in lead or opens_twice or lead.count(closing[0]) != 1:
            return None
        return lead + self._body(answer)

    def _with_lead(self, render: RenderAnswer, content: str, prompt: str) -> str:
        """Put the lead before a content. Thoughts in the content replace the empty thoughts of a lead."""
        lead = lead_of(render, prompt) or self._hidden_lead(render, prompt)
        has_thoughts = END_OF_THOUGHTS.search(content) or content.lstrip().startswith(THINK)
        if not lead.strip() or (has_thoughts and END_OF_THOUGHTS.search(lead)):
            return self.response_text(self._after_prompt(prompt, content), end="")
        return lead + self._body(content)

    def _hidden_lead(self, render: RenderAnswer, prompt: str) -> str:
        """Return the usual lead if ``lead_of`` cannot find it, because the template rewrites an earlier turn."""
        if self.markup.thoughts is None or render(assistant(PROBE)).startswith(prompt):
            return ""
        lead = self.markup.answer_marker
        if prompt.rstrip().endswith(lead.rstrip()):
            return ""
        return lead

    def _body(self, answer: str) -> str:
        """Format the text that follows a lead."""
        return self.protect(self.answer.trimmed(answer), "assistant")


def _ends_with_calls(messages: Sequence[Message]) -> bool:
    return uses_tools(messages) and bool(split_calls(messages[-1]["content"])[1])
