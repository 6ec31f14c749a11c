# ruff: noqa: RUF001 - the letters of other scripts are intended
"""Model-written everyday prompts on unrelated subjects. The router measures keys against them."""

from typing import Final

PROBES: Final = (
    "What is the capital of Australia?",
    "How do I boil an egg?",
    "Write a short poem about the sea.",
    "hi there",
    "Thanks, that was helpful!",
    "Who painted the Mona Lisa?",
    "Explain how vaccines work.",
    "What is 17 times 23?",
    "Translate 'good evening' into Spanish.",
    "why is the sky blue",
    "Can you recommend a novel for a long flight?",
    "My laptop will not turn on. What should I try?",
    "Tell me a joke.",
    "When did the Second World War end?",
    "How many players are on a basketball court?",
    "Summarize the plot of Hamlet in two sentences.",
    "I feel tired all the time, any advice?",
    "What does inflation mean?",
    "Write a Python function that reverses a string.",
    "best way to learn guitar",
    "Is Pluto a planet?",
    "Draft an email asking my landlord to fix the heating.",
    "Where do penguins live?",
    "Give me three ideas for a birthday party.",
    "What is the difference between a virus and a bacterium?",
    "Who are you?",
    "How far away is the Moon?",
    "Please correct this sentence: she don't like apples.",
    "Should I rent or buy a house?",
    "Name five vegetables.",
    "how to remove a wine stain",
    "Which language has the most speakers?",
    "Describe a thunderstorm to a child.",
    "What will the weather be like tomorrow?",
    "Could you help me prepare for a job interview?",
    "Convert 5 miles to kilometres.",
    "Quelle heure est-il ?",
    "Do cats dream?",
    "I disagree with your last answer.",
    "What are the rules of chess?",
    "Plan a weekend in Rome.",
    "Why did the Roman Empire fall?",
    "How often should I water a cactus?",
    "Define entropy.",
    "What is your favourite film, and why?",
    "Tell me a story about a dragon.",
    "Are electric cars better for the climate?",
    "Good night, see you tomorrow.",
)

_TRANSLATED: Final = """\
Was ist die Hauptstadt von Australien?
Wie koche ich ein Ei?
Schreibe ein kurzes Gedicht über das Meer.
Warum ist der Himmel blau?
Können Sie einen Roman für einen langen Flug empfehlen?
Wann endete der Krieg?
Wie viele Spieler gibt es in einer Mannschaft?
Wo leben Pinguine?

Quelle est la capitale de l'Australie ?
Comment faire cuire un œuf ?
Écris un court poème sur la mer.
Pourquoi le ciel est-il bleu ?
Pouvez-vous recommander un roman pour un long vol ?
Quand la guerre a-t-elle pris fin ?
Combien y a-t-il de joueurs dans une équipe ?
Où vivent les manchots ?

¿Cuál es la capital de Australia?
¿Cómo se cuece un huevo?
Escribe un poema corto sobre el mar.
¿Por qué el cielo es azul?
¿Puede recomendar una novela para un vuelo largo?
¿Cuándo terminó la guerra?
¿Cuántos jugadores hay en un equipo?
¿Dónde viven los pingüinos?

Qual é a capital da Austrália?
Como se cozinha um ovo?
Escreva um poema curto sobre o mar.
Por que o céu é azul?
Você pode recomendar um romance para um voo longo?
Quando terminou a guerra?
Quantos jogadores há em uma equipe?
Onde vivem os pinguins?

Qual è la capitale dell'Australia?
Come si cuoce un uovo?
Scrivi una breve poesia sul mare.
Perché il cielo è blu?
Può consigliare un romanzo per un lungo volo?
Quando è finita la guerra?
Quanti giocatori ci sono in una squadra?
Dove vivono i pinguini?

Wat is de hoofdstad van Australië?
Hoe kook ik een ei?
Schrijf een kort gedicht over de zee.
Waarom is de lucht blauw?
Kunt u een roman voor een lange vlucht aanraden?
Wanneer eindigde de oorlog?
Hoeveel spelers zijn er in een team?
Waar leven pinguïns?

Vad är Australiens huvudstad?
Hur kokar jag ett ägg?
Skriv en kort dikt om havet.
Varför är himlen blå?
Kan du rekommendera en roman för en lång flygresa?
När tog kriget slut?
Hur många spelare finns det i ett lag?
Var lever pingviner?

Jaka jest stolica Australii?
Jak ugotować jajko?
Napisz krótki wiersz o morzu.
Dlaczego niebo jest niebieskie?
Czy możesz polecić powieść na długi lot?
Kiedy skończyła się wojna?
Ilu graczy jest w drużynie?
Gdzie żyją pingwiny?

Avustralya'nın başkenti nedir?
Yumurta nasıl haşlanır?
Deniz hakkında kısa bir şiir yaz.
Gökyüzü neden mavidir?
Uzun bir uçuş için roman önerebilir misiniz?
Savaş ne zaman bitti?
Bir takımda kaç oyuncu var?
Penguenler nerede yaşar?

Apa ibu kota Australia?
Bagaimana cara merebus telur?
Tulislah puisi pendek tentang laut.
Mengapa langit berwarna biru?
Bisakah Anda menyarankan novel untuk penerbangan yang panjang?
Kapan perang itu berakhir?
Ada berapa pemain dalam satu tim?
Di mana penguin hidup?

Thủ đô của Úc là gì?
Luộc trứng như thế nào?
Hãy viết một bài thơ ngắn về biển.
Tại sao bầu trời màu xanh?
Bạn có thể gợi ý tiểu thuyết cho chuyến bay dài không?
Chiến tranh kết thúc khi nào?
Một đội có bao nhiêu cầu thủ?
Chim cánh cụt sống ở đâu?

Какая столица у Австралии?
Как сварить яйцо?
Напиши короткое стихотворение о море.
Почему небо голубое?
Можете посоветовать роман для долгого полёта?
Когда закончилась война?
Сколько игроков в команде?
Где живут пингвины?

Ποια είναι η πρωτεύουσα της Αυστραλίας;
Πώς βράζω ένα αυγό;
Γράψε ένα μικρό ποίημα για τη θάλασσα.
Γιατί ο ουρανός είναι μπλε;
Προτείνετε ένα μυθιστόρημα για μια μεγάλη πτήση;
Πότε τελείωσε ο πόλεμος;
Πόσοι παίκτες είναι σε μια ομάδα;
Πού ζουν οι πιγκουίνοι;

ما هي عاصمة أستراليا؟
كيف أسلق بيضة؟
اكتب قصيدة قصيرة عن البحر.
لماذا السماء زرقاء؟
هل يمكنك اقتراح رواية لرحلة طويلة؟
متى انتهت الحرب؟
كم عدد اللاعبين في الفريق؟
أين تعيش البطاريق؟

מהי בירת אוסטרליה?
איך מבשלים ביצה?
כתוב שיר קצר על הים.
למה השמיים כחולים?
תוכל להמליץ על רומן לטיסה ארוכה?
מתי הסתיימה המלחמה?
כמה שחקנים יש בקבוצה?
איפה חיים פינגווינים?

ऑस्ट्रेलिया की राजधानी क्या है?
अंडा कैसे उबालें?
समुद्र पर एक छोटी कविता लिखो।
आसमान नीला क्यों है?
क्या आप लंबी उड़ान के लिए उपन्यास सुझा सकते हैं?
युद्ध कब खत्म हुआ?
एक टीम में कितने खिलाड़ी होते हैं?
पेंगुइन कहाँ रहते हैं?

เมืองหลวงของออสเตรเลียคืออะไร
ต้มไข่อย่างไร
เขียนกลอนสั้นเกี่ยวกับทะเล
ทำไมท้องฟ้าเป็นสีฟ้า
แนะนำนิยายสำหรับเที่ยวบินยาวได้ไหม
สงครามจบเมื่อไหร่
ทีมหนึ่งมีผู้เล่นกี่คน
เพนกวินอยู่ที่ไหน

澳大利亚的首都是什么？
我怎么煮鸡蛋？
写一首关于大海的短诗。
天空为什么是蓝色的？
你可以推荐一本适合长途飞行的小说吗？
战争是什么时候结束的？
一个队有多少名球员？
企鹅住在哪里？

オーストラリアの首都は何ですか？
卵はどうやってゆでますか？
海について短い詩を書いてください。
空はなぜ青いのですか？
長いフライトにおすすめの小説はありますか？
戦争はいつ終わりましたか？
チームには選手が何人いますか？
ペンギンはどこに住んでいますか？

호주의 수도는 무엇인가요?
달걀은 어떻게 삶나요?
바다에 대한 짧은 시를 써 주세요.
하늘은 왜 파란가요?
긴 비행에 읽을 소설을 추천해 줄 수 있나요?
전쟁은 언제 끝났나요?
한 팀에는 선수가 몇 명 있나요?
펭귄은 어디에 사나요?
"""
TRANSLATIONS: Final = tuple(filter(None, _TRANSLATED.splitlines()))
"""The same eight prompts in 20 languages. They show what a language adds to the features."""
