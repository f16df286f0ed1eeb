/* servers: a node whose address leads to a second server while the first one still runs (R2, R6).
 *
 * Node A has two servers, and nodes B and C have one each. Two clients ask for one key. Each is connected
 * to either server of A, and may switch at any time. The second server is empty at first.
 *
 * A server's name belongs to its data, and is its index here. So the model also covers a node whose data was
 * moved to the first server, and whose former server was then flushed and became the second.
 *
 * A server's record is the newest generation of A that it knows. On a server of A, that is also its own
 * generation. A client takes the newest one from every reply, and writes it to B and C. To let a server take
 * over, it writes the next generation to B and C first, and then to that server, which begins a restart wait.
 * These writes may be late, and a client may crash between them and forget everything.
 *
 * A client may be paused or cut off for any time, so it may know nothing of a takeover when it asks for a vote.
 * A round grants or renews. A key lasts until the window of every round that it has voted in has closed, and a
 * restart wait until the window of every round that was open or won when it began has closed. The model has
 * no other time. A vote comes with the node's present record, as in guard.lua.
 *
 * With LOSSES, B loses its data, and a client restores it from replies of A and C that it gets afterward.
 * With FAILOVERS, a replica replaces a server of A, and begins a restart wait. No takeover waits for replicas, so
 * it may have the first server's data, or the second server's name without its generation.
 * With RENEWS, a holder renews its lease, and puts its key back on the servers of A. As votes.pml shows, its
 * key then expires elsewhere only after the votes from before the takeover have become too old to count.
 *
 * Claim:
 *   exclusion   the clients never believe at the same time that they hold the key.
 */

#ifndef TAKEOVERS
#define TAKEOVERS 1 /* how often the number in a generation may grow */
#endif
#ifndef LOSSES
#define LOSSES 0
#endif
#ifndef FAILOVERS
#define FAILOVERS 0
#endif
#ifndef RENEWS
#define RENEWS 0
#endif

/* The right rule, and wrong ones. */
#define RIGHT        0
#define UNANNOUNCED  1  /* the server gets its generation at once, and the other nodes some time later */
#define ONE_WITNESS  2  /* one other node is enough */
#define KEEPS_VOTE   3  /* a vote that has been counted stays, whatever the next reply reveals */
#define NO_WAIT      4  /* a server that still has its data takes over without a restart wait */
#define ANY_SERVER   5  /* a server takes a generation that was made for another one */
#define RENEWS_STALE 6  /* a superseded server may still renew */
#define NO_RECORD    7  /* B is restored without the record */
#define NO_CONFIRM   8  /* votes count however old they are */
#define SILENT_VOTE  9  /* a vote does not bring the node's record */
#define SAME_NAME    10 /* a flushed server keeps its name, which the copy of its data has too */
#define CANARY       11 /* the right rule, with the claim that the first server never grants after a takeover */
#ifndef VARIANT
#define VARIANT RIGHT
#endif

/* Servers 0 and 1 are those of A. A generation is twice its number, plus the server that it was made for. */
#define B 2
#define C 3
#define FIRST 2
#define NEXT(g, s) ((g) / 2 * 2 + 2 + (s))
#define NAME(s) (VARIANT == SAME_NAME -> 0 : (s))
#define MAX(x, y) ((x) > (y) -> (x) : (y))

byte record[4];   /* 0 on a server that is empty */
byte owner[4];    /* 0, or the client plus one */
byte waits[4];    /* the clients, as bits, whose windows the restart wait has to outlast */
byte losses, failovers;

bit  at[2];       /* the server of A that the client reaches */
byte known[2];    /* the newest generation that it has seen */
byte stored[2];   /* whether B (1) and C (2) have shown that generation */
bit  open[2];     /* it has a round */
byte voteOfA[2];  /* the generation of A's vote in that round, or 0 */
byte votes[2];    /* whether B (1) and C (2) have voted in it */
byte early[2];    /* those of these votes that were cast before a takeover */
bit  holds[2];
bit  renewing[2]; /* the round is a renewal, whose window is later than the lease's */
byte covered[2];  /* the servers, as bits, that have voted in the round that gave the lease its window */

hidden byte i;

#define BIT(n) (1 << (n))
#define MARK(w) ((w) - 1)
#define ACTIVE ((open[0] || holds[0]) + 2 * (open[1] || holds[1]))

inline learn(c, g) {
  if
  :: g > known[c] ->
     known[c] = g; stored[c] = 0;
     voteOfA[c] = (VARIANT == KEEPS_VOTE -> voteOfA[c] : 0)
  :: else
  fi
}

/* read is an info of B or C, which also stores the client's record. */
inline read(c, w) {
  learn(c, record[w]);
  record[w] = known[c];
  stored[c] = stored[c] | MARK(w)
}

inline decide(c) {
  if
  :: (voteOfA[c] != 0) + (votes[c] & 1) + (votes[c] >> 1) >= 2 ->
     assert(!holds[1 - c]); /* exclusion */
     assert(VARIANT != CANARY || voteOfA[c] <= FIRST || voteOfA[c] % 2 == 1);
     if
     :: renewing[c] -> /* The earlier window may close now. */
        for (i : 0 .. 3) { waits[i] = waits[i] & ~(waits[i] & (4 << c) -> 4 << c : BIT(c)) }
     :: else
     fi;
     holds[c] = 1; open[c] = 0; renewing[c] = 0; voteOfA[c] = 0; votes[c] = 0; early[c] = 0;
     covered[c] = covered[c] >> 4
  :: else
  fi
}

/* The upper half of covered collects the servers that vote in the open round. */
inline vote(c, s) {
  owner[s] = c + 1;
  covered[c] = covered[c] | (16 << s)
}

/* The upper half of waits marks the clients that were renewing, whose next window counts too. */
#define WAIT (ACTIVE + 4 * renewing[0] + 8 * renewing[1])
#define HAS_VOTED(c, s) (s >= B && (covered[c] & (16 << s)) && owner[s] == c + 1)
#define GRANTS(c, s) (renewing[c] -> owner[s] == c + 1 : (HAS_VOTED(c, s) || (owner[s] == 0 && waits[s] == 0)))
#define IS_ANNOUNCED(c) (stored[c] == 3 || (VARIANT == ONE_WITNESS && stored[c] != 0))

#define WITNESS(c, w) \
  :: d_step { record[w] != 0 -> read(c, w); skip } \
  :: d_step { open[c] && record[w] != 0 && !(votes[c] & MARK(w)) && GRANTS(c, w) -> \
              if :: VARIANT != SILENT_VOTE -> learn(c, record[w]) :: else fi; vote(c, w); \
              votes[c] = votes[c] | MARK(w); decide(c); skip }

#define CLIENT(c) \
  WITNESS(c, B) WITNESS(c, C) \
  :: d_step { at[c] = 1 - at[c] } \
  :: d_step { !open[c] && !holds[c] -> open[c] = 1 } \
  :: d_step { RENEWS && !open[c] && holds[c] -> open[c] = 1; renewing[c] = 1 } \
  :: d_step { open[c] && record[at[c]] != 0 && GRANTS(c, at[c]) && \
              (record[at[c]] >= known[c] || (VARIANT == RENEWS_STALE && renewing[c])) -> \
              learn(c, record[at[c]]); vote(c, at[c]); voteOfA[c] = record[at[c]]; decide(c); skip } \
  /* A regrant. */ \
  :: d_step { RENEWS && holds[c] && owner[at[c]] == 0 && record[at[c]] >= known[c] && record[at[c]] != 0 -> \
              owner[at[c]] = c + 1 } \
  /* The window closes. */ \
  :: d_step { open[c] || holds[c] -> \
              open[c] = 0; holds[c] = 0; renewing[c] = 0; voteOfA[c] = 0; votes[c] = 0; early[c] = 0; covered[c] = 0; \
              for (i : 0 .. 3) { waits[i] = waits[i] & ~(5 << c) } skip } \
  :: d_step { !open[c] && !holds[c] -> known[c] = 0; stored[c] = 0 } \
  /* It makes the next generation for a server that is empty or superseded. */ \
  :: d_step { record[at[c]] < known[c] && known[c] % 2 != NAME(at[c]) && known[c] / 2 <= TAKEOVERS -> \
              learn(c, NEXT(known[c], at[c])); skip } \
  /* The server takes over. */ \
  :: d_step { record[at[c]] < known[c] && (known[c] % 2 == NAME(at[c]) || VARIANT == ANY_SERVER) && \
              (IS_ANNOUNCED(c) || VARIANT == UNANNOUNCED) -> \
              waits[at[c]] = (VARIANT == NO_WAIT && record[at[c]] != 0 -> 0 : WAIT); record[at[c]] = known[c]; \
              early[0] = (RENEWS -> votes[0] : 0); early[1] = (RENEWS -> votes[1] : 0) } \
  /* It restores B. */ \
  :: d_step { record[B] == 0 && record[at[c]] >= MAX(known[c], record[C]) -> \
              learn(c, record[at[c]]); record[B] = (VARIANT == NO_RECORD -> FIRST : known[c]); waits[B] = WAIT }

#define EXPIRES(s) \
  :: d_step { owner[s] != 0 && !(covered[owner[s] - 1] & (17 << s)) -> \
              i = 2 - owner[s]; /* the other client */ \
              if \
              :: holds[1 - i] && VARIANT != NO_CONFIRM -> votes[i] = votes[i] & ~early[i]; early[i] = 0 \
              :: else \
              fi; \
              owner[s] = 0 }

#define FAILS_OVER(s, generation) \
  :: d_step { failovers < FAILOVERS -> failovers++; record[s] = generation; owner[s] = 0; waits[s] = WAIT }

active proctype world() {
  d_step { record[0] = FIRST; record[B] = FIRST; record[C] = FIRST }
end:
  do
  CLIENT(0) CLIENT(1)
  EXPIRES(0) EXPIRES(1) EXPIRES(B) EXPIRES(C)
  FAILS_OVER(0, FIRST) FAILS_OVER(1, 0)
  /* A reply from before the loss does not count as a witness, because it is stale or superseded. */
  :: d_step { losses < LOSSES -> losses++; record[B] = 0; owner[B] = 0; stored[0] = stored[0] & 2; stored[1] = stored[1] & 2 }
  od
}
